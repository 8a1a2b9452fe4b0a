//! Marks rare situations in the code ("sometimes" assertions). A *sweep* of the simulator, a run of
//! many random seeds, must reach each of them, and lists those that it missed. Code that is never
//! reached is not tested, however many seeds run.
//!
//! `reached!("…")` costs nothing without the feature `harness`. A name that is not listed in
//! `sim/coverage.rs` does not compile with that feature, nor in the unit tests, which are built far
//! more often.

/// Records that this situation was reached.
macro_rules! reached {
    ($name:literal) => {{
        #[cfg(test)]
        const _: usize = $crate::sim::coverage::position($name);

        #[cfg(feature = "harness")]
        {
            const SITUATION: usize = $crate::sim::coverage::position($name);
            $crate::sim::coverage::hit(SITUATION);
        }
    }};
}
#[allow(unused_imports, reason = "the macro is unused in some builds")]
pub(crate) use reached;
