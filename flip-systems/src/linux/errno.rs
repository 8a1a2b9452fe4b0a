//! Errors of system calls, as text.

use std::fmt::Display;

/// Formats an error of the operating system without its number: "Connection refused".
pub(crate) fn describe_os_error(error: &(impl Display + ?Sized)) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_owned()
}
