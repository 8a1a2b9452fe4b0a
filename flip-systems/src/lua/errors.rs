//! Turns the errors of scripts into one line each, which begins with the script's file and line.
//!
//! An error that a built-in module raises is moved to the line from which the script called it:
//!
//! ```text
//! @flip/api:43: no token   becomes   dns.lua:12: no token
//! ```

use flip_core::internal::text::one_line;

use super::api::ApiContext;
use super::library::BUILT_IN_PREFIX;
use super::meter::StopReason;

/// Returns why and where the script was stopped at its time or step limit; `None` if it was not.
pub(super) fn stop_message(context: &ApiContext) -> Option<String> {
    let ApiContext { shared, meter, file, .. } = context;
    let why = match meter.stop_reason()? {
        StopReason::Time => format!("took longer than {:?}", meter.timeout()),
        StopReason::Steps => format!("exceeded the limit of {} steps (`lua_steps`)", shared.limits.steps),
    };
    Some(format!("{}: {why} and was stopped", meter.stop_location().as_ref().unwrap_or(file)))
}

/// Describes an error in one line for the operator, with the script's file and line if they are
/// known. The kind of error comes from its type. Luau reports the location only as text, at the
/// start of the message or in the traceback, so that part has to be parsed.
pub(super) fn describe_error(error: &mlua::Error, context: &ApiContext) -> String {
    // The error that the meter raises only says "stopped", so the meter is asked for the reason.
    if let Some(message) = stop_message(context) {
        return message;
    }

    let file = context.file.as_str();
    match error {
        mlua::Error::MemoryError(_) => {
            let mib = context.shared.limits.memory >> 20;
            format!("{file}: exceeded the memory limit of {mib} MiB (`lua_memory`)")
        }
        mlua::Error::RuntimeError(text) => match line_of_library_call(text, file) {
            Some(line) => {
                prefix_with_file(&format!("{file}:{line}: {}", without_library_location(text)), file)
            }
            None => prefix_with_file(text, file),
        },
        mlua::Error::CallbackError { cause, .. } => describe_error(cause, context),
        other => prefix_with_file(&other.to_string(), file),
    }
}

/// Returns the line of the script `file` that called a built-in module, if the error arose in that
/// module. A traceback lists the innermost frame first.
fn line_of_library_call(error: &str, file: &str) -> Option<u32> {
    let (message, stack) = error.split_once("\nstack traceback:")?;
    let frames: Vec<_> = stack.lines().map(str::trim_start).collect();
    let script_frame = frames.iter().position(|frame| frame.starts_with(file))?;

    let is_from_library = frames[..script_frame].iter().any(|frame| frame.starts_with(BUILT_IN_PREFIX));
    if !is_from_library || message.starts_with(file) {
        return None;
    }

    // The file is followed by a colon and the number of the line.
    let after_file = frames[script_frame].strip_prefix(file)?;
    after_file.split(|c: char| !c.is_ascii_digit()).nth(1)?.parse().ok()
}

/// Removes a place such as `@flip/api:43: `, which is of no use to the author of a script.
fn without_library_location(error: &str) -> &str {
    let located = error.strip_prefix(BUILT_IN_PREFIX).and_then(|rest| rest.split_once(": "));
    located.map_or(error, |(_, message)| message)
}

/// Returns the message without its stack, beginning with the file.
pub(super) fn prefix_with_file(text: &str, file: &str) -> String {
    let message = one_line(text.split("\nstack traceback:").next().unwrap_or(text));
    if message.starts_with(file) { message } else { format!("{file}: {message}") }
}

/// Returns the reason that a function of a script has returned beside its answer.
pub(super) fn returned_reason(reason: Option<mlua::LuaString>, file: &str) -> String {
    let reason = reason.map(|reason| one_line(&reason.to_string_lossy()));
    format!("{file}: {}", reason.unwrap_or_default())
}
