//! The log of the daemon and its guard, on standard error: as text, as JSON, or in the journal's format.

use std::fmt;
use std::io::{self, IsTerminal as _, Write};

use flip_core::config::{ConfigProblem, LogLevel};
use tracing::{Event, Subscriber, warn};
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{Format, Full, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

use crate::cli::LogFormat;
use crate::shared::journal::{self, SyslogPriority};

/// How many lines are buffered for a slow reader. The buffer is allocated in full at startup.
const MAX_BUFFERED_LINES: usize = 10_000;

/// Starts logging until the guard is dropped. A separate thread writes the lines, so that a stalled
/// reader of standard error cannot block the event loop; lines are dropped instead.
pub fn start(format: LogFormat, level: LogLevel) -> WorkerGuard {
    let (writer, guard) = NonBlockingBuilder::default()
        .lossy(true)
        .buffered_lines_limit(MAX_BUFFERED_LINES)
        .thread_name("flip-log")
        .finish(OneLine(io::stderr()));

    let level = match level {
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Warning => LevelFilter::WARN,
        LogLevel::Error => LevelFilter::ERROR,
        // `main` prints fatal errors itself.
        LogLevel::Fatal => LevelFilter::OFF,
    };

    // Libraries log only warnings and errors, even if flip's own crates log more.
    let ours = ["flip", "flip_core", "flip_systems"].map(|target| (target, level));
    let filter = Targets::new().with_default(level.min(LevelFilter::WARN)).with_targets(ours);
    let registry = tracing_subscriber::registry().with(filter);
    let colour = io::stderr().is_terminal() && !crate::shared::no_color();
    let layer = tracing_subscriber::fmt::layer().with_target(false).with_ansi(colour).with_writer(writer);

    // Only a second call in the same process could fail.
    let _ = match format {
        LogFormat::Text if journal::is_journal() => {
            let format = Format::default().without_time().with_level(false).with_target(false);
            registry.with(layer.with_ansi(false).event_format(JournalFormat(format))).try_init()
        }
        LogFormat::Text => registry.with(layer).try_init(),
        LogFormat::Json => registry.with(layer.json().flatten_event(true)).try_init(),
    };
    guard
}

/// Keeps each record on one line, so that a name in it cannot pass for another record. It gets one
/// record with each write.
struct OneLine<W>(W);

impl<W: Write> Write for OneLine<W> {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(record);
        let line = text.trim_end().replace('\n', "\\n").replace('\r', "\\r") + "\n";
        self.0.write_all(line.as_bytes())?;
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Formats lines for the journal.
struct JournalFormat(Format<Full, ()>);

impl<S, N> FormatEvent<S, N> for JournalFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let priority = match *event.metadata().level() {
            tracing::Level::ERROR => SyslogPriority::Error,
            tracing::Level::WARN => SyslogPriority::Warning,
            tracing::Level::INFO => SyslogPriority::Info,
            tracing::Level::DEBUG | tracing::Level::TRACE => SyslogPriority::Debug,
        };
        write!(writer, "<{}>", priority as u8)?;
        self.0.format_event(context, writer, event)
    }
}

/// Logs a config warning as a single line.
pub fn warning(problem: &ConfigProblem) {
    let ConfigProblem { file, line, column, path, message, help, .. } = problem;
    warn!(file, line, column, key = path, help, "{message}");
}
