//! The lab: its networks, its faults and its measurements.

mod daemons;
mod network;
mod noise;
