//! Keeps secrets out of messages. A value that is or may contain one is wrapped in a [`Secret`]
//! where it is read.

/// A value that no message may contain. It has neither `Display` nor `Debug`, so formatting it, or
/// a struct around it, does not compile.
///
/// ```compile_fail
/// let password = flip_core::internal::Secret::new("hunter2");
/// println!("{password:?}");
/// ```
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Secret<T>(T);

impl<T> Secret<T> {
    /// Marks a value as secret.
    pub const fn new(value: T) -> Self {
        Self(value)
    }

    /// Returns the value, for the code that uses it.
    pub const fn expose(&self) -> &T {
        &self.0
    }

    /// Like [`Self::expose`], to hand the value over.
    pub fn into_exposed(self) -> T {
        self.0
    }
}

/// Returns a command line for a message: `mount …`. Its arguments, and the variables that it sets
/// before the program, may contain a password.
#[must_use]
pub fn without_arguments(command: &str) -> String {
    let mut words = command.split_whitespace();
    let program = words.next().unwrap_or_default();

    if let Some((scheme, _)) = program.split_once("://").filter(|(scheme, _)| !scheme.contains('=')) {
        return format!("{scheme}://…");
    }
    // The value of a variable may be quoted and have spaces, so no later word is known to be safe.
    if let Some((variable, _)) = program.split_once('=') {
        return format!("{variable}=…");
    }
    if words.next().is_some() { format!("{program} …") } else { program.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_named_by_its_first_word() {
        for (command, shown) in [
            ("/etc/flip/up.sh", "/etc/flip/up.sh"),
            (" mount -o password=x /srv", "mount …"),
            ("PGPASSWORD='a b' psql", "PGPASSWORD=…"),
            ("https://shop:x@example.org/?a=b", "https://…"),
            ("", ""),
        ] {
            assert_eq!(without_arguments(command), shown);
        }
    }
}
