//! Small services of the operating system: random bytes, locks and the text of errors.

use std::fmt::Display;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Fills a buffer from the kernel's random source.
///
/// # Errors
/// Those of getrandom(2); none once the machine has booted.
#[cfg(target_os = "linux")]
pub fn entropy(mut buffer: &mut [u8]) -> io::Result<()> {
    while !buffer.is_empty() {
        let got = rustix::rand::getrandom(&mut *buffer, rustix::rand::GetRandomFlags::empty())?;
        buffer = &mut buffer[got..];
    }
    Ok(())
}

/// Fills a buffer from the kernel's random source.
#[cfg(not(target_os = "linux"))]
pub fn entropy(buffer: &mut [u8]) -> io::Result<()> {
    io::Read::read_exact(&mut std::fs::File::open("/dev/urandom")?, buffer)
}

/// Formats an error of the operating system without its number: "Connection refused".
pub fn describe_os_error(error: &(impl Display + ?Sized)) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_owned()
}

/// Locks `mutex`, even if a thread panicked while it held the lock.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the id that the kernel has drawn for this boot.
///
/// # Errors
/// Without `/proc`.
#[doc(hidden)]
pub fn boot_id() -> io::Result<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
}
