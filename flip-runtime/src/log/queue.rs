//! Takes the log's writer off the threads of a node. `tracing` calls the program's subscriber where
//! an event occurs, so a full pipe or a slow disk would stop the renewals of leases.
//!
//! The node's threads get a subscriber of their own instead, which copies each event into a queue.
//! The thread `flip-log` passes the events on, with their fields and their span. While the queue is
//! full, events are dropped and counted.

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tracing::dispatcher::{self, DefaultGuard};
use tracing::field::{Field, Value, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{Interest, NoSubscriber};
use tracing::{Dispatch, Event, Metadata, Subscriber};

const MAX_QUEUED_EVENTS: usize = 10_000;
/// The most fields that an event of flip has.
const MAX_FIELDS: usize = 32;
/// How long a node that has ended waits for its last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

thread_local!(static ATTACHED: RefCell<Option<(LogQueue, DefaultGuard)>> = const { RefCell::new(None) });

/// The queue of a node's log. Its thread ends with the last clone.
#[derive(Clone, Default)]
pub struct LogQueue(Option<Dispatch>);

impl LogQueue {
    /// Starts a queue for the subscriber of the calling thread.
    pub(crate) fn start() -> io::Result<Self> {
        let subscriber = dispatcher::get_default(Dispatch::clone);
        // A program without a subscriber may get the events of `tracing` through the crate `log`.
        // That would end for the whole process as soon as any thread had a subscriber.
        if subscriber.is::<NoSubscriber>() {
            return Ok(Self(None));
        }

        let (entries, receiver) = mpsc::sync_channel(MAX_QUEUED_EVENTS);
        let dropped = Arc::new(AtomicU64::new(0));
        let writer = Writer { subscriber: subscriber.clone(), dropped: Arc::clone(&dropped) };
        std::thread::Builder::new().name("flip-log".into()).spawn(move || writer.run(&receiver))?;
        Ok(Self(Some(Dispatch::new(Forwarder { subscriber, entries, dropped }))))
    }

    /// Returns the queue of the calling thread, for the threads that it starts.
    #[must_use]
    pub fn current() -> Self {
        ATTACHED.with_borrow(|attached| attached.as_ref().map(|(queue, _)| queue.clone()).unwrap_or_default())
    }

    /// Sends the events of the calling thread through the queue, until that thread ends.
    pub fn attach_thread(&self) {
        if let Some(forwarder) = &self.0 {
            ATTACHED.set(Some((self.clone(), dispatcher::set_default(forwarder))));
        }
    }

    /// Waits until the queued events are written, because the process may exit next.
    pub(crate) fn flush(&self) {
        let Some(forwarder) = self.0.as_ref().and_then(Dispatch::downcast_ref::<Forwarder>) else { return };
        let (marker, reached) = mpsc::channel();
        if forwarder.entries.try_send(Entry::Marker(marker)).is_ok() {
            // A writer that hangs must not keep the node from ending.
            let _ = reached.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

enum Entry {
    Event(QueuedEvent),
    /// Gets a message when all earlier entries are written.
    Marker(mpsc::Sender<()>),
}

struct QueuedEvent {
    metadata: &'static Metadata<'static>,
    /// A reference to the span, which the writer closes.
    span: Option<Id>,
    fields: Vec<(Field, Box<dyn Value + Send>)>,
}

impl Visit for QueuedEvent {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.fields.push((field.clone(), Box::new(tracing::field::display(format!("{value:?}")))));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.fields.push((field.clone(), Box::new(value.to_owned())));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.fields.push((field.clone(), Box::new(value)));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.fields.push((field.clone(), Box::new(value)));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.fields.push((field.clone(), Box::new(value)));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.fields.push((field.clone(), Box::new(value)));
    }
}

/// The subscriber of a node's threads. Spans write nothing, so it passes them on at once.
struct Forwarder {
    subscriber: Dispatch,
    entries: mpsc::SyncSender<Entry>,
    dropped: Arc<AtomicU64>,
}

impl Subscriber for Forwarder {
    fn event(&self, event: &Event<'_>) {
        let span = self.subscriber.current_span().id().map(|span| self.subscriber.clone_span(span));
        let mut queued = QueuedEvent { metadata: event.metadata(), span: span.clone(), fields: Vec::new() };
        event.record(&mut queued);

        if self.entries.try_send(Entry::Event(queued)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            span.map(|span| self.subscriber.try_close(span));
        }
    }

    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        self.subscriber.register_callsite(metadata)
    }

    /// The process logs up to the highest hint of its subscribers, which this one must not raise.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.subscriber.enabled(metadata)
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        self.subscriber.new_span(span)
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        self.subscriber.record(span, values);
    }

    fn record_follows_from(&self, span: &Id, follows: &Id) {
        self.subscriber.record_follows_from(span, follows);
    }

    fn enter(&self, span: &Id) {
        self.subscriber.enter(span);
    }

    fn exit(&self, span: &Id) {
        self.subscriber.exit(span);
    }

    fn clone_span(&self, span: &Id) -> Id {
        self.subscriber.clone_span(span)
    }

    fn try_close(&self, span: Id) -> bool {
        self.subscriber.try_close(span)
    }
}

/// The state of the thread `flip-log`.
struct Writer {
    subscriber: Dispatch,
    dropped: Arc<AtomicU64>,
}

impl Writer {
    fn run(&self, entries: &mpsc::Receiver<Entry>) {
        let _default = dispatcher::set_default(&self.subscriber);
        for entry in entries {
            match entry {
                Entry::Event(event) => self.write(event),
                Entry::Marker(reached) => reached.send(()).unwrap_or_default(),
            }

            let lines = self.dropped.swap(0, Ordering::Relaxed);
            if lines > 0 {
                tracing::warn!(lines, "dropped lines of flip's log, because its writer is too slow");
            }
        }
    }

    fn write(&self, QueuedEvent { metadata, span, fields }: QueuedEvent) {
        // A filter of one layer notes its decision for the calling thread, so it is asked again.
        if let Some((first, _)) = fields.first()
            && self.subscriber.enabled(metadata)
        {
            let values: [(&Field, Option<&dyn Value>); MAX_FIELDS] = std::array::from_fn(|at| {
                fields.get(at).map_or((first, None), |(field, value)| (field, Some(&**value as &dyn Value)))
            });
            let values = metadata.fields().value_set(&values);
            self.subscriber.event(&Event::new_child_of(span.clone(), metadata, &values));
        }
        span.map(|span| self.subscriber.try_close(span));
    }
}
