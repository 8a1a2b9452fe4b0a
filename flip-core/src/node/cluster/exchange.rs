//! The comparison of two replicas. Servers send each other briefs of their catalogs. If two of them
//! differ, each server fetches the records in the differing buckets, by stream and in pages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::base::event::Event;
use crate::base::id::ShortId;
use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::catalog::disk::size_of_entry;
use crate::catalog::{BUCKETS, Brief, Catalog, Entry, File, Key, bucket};
use crate::node::channel::ctx::Ctx;
use crate::node::cluster::{Cluster, Replica};
use crate::node::items::base::Base;
use crate::wire::message::{Entries, Exchange, Kept, Message};

/// Time after which a question without an answer is asked again.
const PULL_LIMIT: Duration = Duration::from_millis(1500);

/// Number of times that a question is asked.
const PULL_TRIES: u32 = 4;

/// Pause before a comparison begins.
const PULL_DELAY: Duration = Duration::from_millis(30);

/// Longest time that a comparison waits for the disk.
const PULL_PATIENCE: Duration = Duration::from_secs(1);

/// Shortest pause between the beginnings of two comparisons.
const PULL_PAUSE: Duration = Duration::from_millis(20);

/// The bucket and key after which a page begins; none for the first page.
type After = Option<(u16, Option<Key>)>;

/// The comparisons that are under way or due.
#[derive(Default)]
pub(crate) struct Pulls {
    asked: Option<PullRequest>,
    /// When the last comparison began.
    last: Option<Time>,
    /// Servers to compare with, and when.
    next: BTreeMap<ShortId, Time>,
    /// Servers whose last comparison brought no new record, with the hashes of the records here and
    /// there. A removal that only one of the two has forgotten remains a difference until both may
    /// forget it.
    idle: BTreeMap<ShortId, (u64, u64)>,
    /// True if comparisons go through all records, because this disk is old and may have some that
    /// were removed.
    needs_all: bool,
    /// The number of questions so far.
    questions: u64,
    /// For each server, an entry that it has and that cannot be merged here, because it is older
    /// than the floor.
    pub(super) refused: BTreeMap<ShortId, Key>,
}

/// A question that waits for its answer.
struct PullRequest {
    server: ShortId,
    /// The value of [`Exchange::asker`] in the question and its answer. Only this tells whether an
    /// answer is a difference or a full list, and which page of it.
    id: u64,
    after: After,
    /// Some if the comparison goes through all records.
    full: Option<FullList>,
    at: Time,
    tries: u32,
}

/// The pages so far of the list of all records of another server.
struct FullList {
    keys: BTreeSet<Key>,
    /// The lowest floor of these pages; zero if one came from an incomplete catalog.
    floor: u64,
}

impl Pulls {
    /// Returns when the next question is due. While the disk is busy, a new comparison waits,
    /// because it would bring the same records again.
    pub(crate) fn due(&self, busy: bool) -> Option<Time> {
        match &self.asked {
            Some(asked) => Some(asked.at + PULL_LIMIT),
            None => {
                let first = self.next.values().min().map(|at| *at + patience(busy))?;
                Some(self.last.map_or(first, |last| first.max(last + PULL_PAUSE)))
            }
        }
    }

    /// Returns whether only a part of the pages of an answer is here.
    pub(crate) fn is_between_pages(&self) -> bool {
        self.asked.as_ref().is_some_and(|asked| asked.after.is_some())
    }
}

/// Returns how long a comparison waits for the disk.
const fn patience(busy: bool) -> Duration {
    if busy { PULL_PATIENCE } else { Duration::ZERO }
}

impl Cluster {
    /// Returns the brief as a message; none in a node without a catalog.
    pub(crate) fn brief_message(&self) -> Option<Message> {
        self.catalog_brief().map(Message::Catalog)
    }

    /// Sends the brief to all servers that are up, unless the cluster is too large for that.
    pub(crate) fn send_brief_to_all(&mut self, base: &mut Base) {
        let Some(brief) = self.brief_message() else { return };
        // In a large cluster, the brief travels with the digests.
        if base.members.everybody_probed(&base.cx) {
            for server in base.members.up_others(&base.cx) {
                base.cx.send(server, &brief);
            }
        }
    }

    /// Compares another server's catalog with this one, and asks for its records if they differ.
    pub(crate) fn on_brief(&mut self, base: &mut Base, server: usize, brief: Brief) {
        self.follow_move(base, server);
        let short = base.cx.config.servers[server].short;
        let Some(replica) = &mut self.replica else { return };
        let own = replica.catalog.brief();
        let ranks = (replica.catalog.file().rank(), (brief.version, brief.file != 0));
        let mut events = Vec::new();
        if ranks.0 == ranks.1 && own.file != brief.file {
            if replica.catalog.differs_from(short, brief.file) {
                replica.conflicts_met += 1;
                events.push(Event::CatalogConflict { server, version: brief.version });
            }
        } else {
            replica.catalog.agrees_with(short);
        }
        let is_same = own.records == brief.records;
        replica.met |= is_same && brief.complete;
        if replica.catalog.is_complete() && brief.floor > replica.known() {
            // All servers knew everything up to the floor, and this disk does not. So it is older,
            // like that of a machine that went back to a snapshot.
            replica.set_complete(false);
            replica.pulls.needs_all = true;
            // An answer on its way would be a difference, which does not show what was removed.
            replica.pulls.asked.take_if(|asked| asked.full.is_none());
        }
        // If nobody has ever changed anything, nothing can be missing.
        let untouched = replica.catalog.is_empty() && own.floor.max(brief.floor) == 0;
        if own.records == brief.records && (untouched || !brief.complete) {
            replica.alike.insert(short);
            if replica.alike.len() + 1 >= quorum::majority(self.adoption.wanted.servers.len()) {
                replica.set_complete(true);
            }
        } else {
            replica.alike.remove(&short);
        }
        if brief.floor > own.floor && replica.catalog.is_complete() {
            if is_same || replica.catalog.reaches(brief.floor) {
                // The sender has seen that all servers know everything up to its floor.
                replica.catalog.raise_floor(brief.floor);
            } else {
                // This catalog began anew when a majority had lost its disks.
                replica.set_complete(false);
            }
        }
        let (newer, mut stored) = (ranks.1 > ranks.0, false);
        let idle = replica.pulls.idle.get(&short) == Some(&(own.records, brief.records));
        let has_list = replica.pulls.needs_all && brief.complete;
        let worth_asking = newer || has_list || !is_same && !idle || replica.catalog.asks_for_file_of(short);
        if own.records == brief.records && ranks.0 == ranks.1 {
            replica.differing.remove(&short);
            replica.pulls.next.remove(&short);
            replica.pulls.refused.remove(&short);
            if own.file == brief.file {
                replica.same.insert(short);
                stored = brief.complete;
            }
            self.forget_what_all_know(base);
        } else if own.records != brief.records || newer {
            replica.differing.insert(short);
        }
        let Some(replica) = &mut self.replica else { return };
        // The number of voters may have gone down since the last comparison.
        replica.vouch(BTreeMap::new(), &self.adoption.wanted);
        // A server that lost its catalog needs many others, and their briefs would come one by one.
        let bereft = !replica.catalog.is_complete() && brief.complete;
        let others = if bereft { base.members.up_others(&base.cx) } else { Vec::new() };
        if bereft || worth_asking {
            let others = others.into_iter().map(|other| base.cx.config.servers[other].short);
            let Some(replica) = &mut self.replica else { return };
            let unheard = others.filter(|other| !replica.vouchers.contains_key(other));
            for server in unheard.chain(worth_asking.then_some(short)) {
                // The difference may already be on its way.
                replica.pulls.next.entry(server).or_insert(base.cx.now + PULL_DELAY);
            }
            self.repeat_pull(base);
            self.plan_catalog_timer(base);
        }
        for event in events {
            base.cx.event(event);
        }
        if stored {
            self.plan_vote(base, server);
        }
        if self.replica.as_ref().is_some_and(|replica| replica.unsaid) {
            self.write_next(base);
        }
    }

    /// Notes that a server runs in a new process. It may have lost its disk, so nothing is
    /// forgotten that it may have to learn, until it has sent its brief.
    pub(crate) fn forget_same_catalog(&mut self, cx: &Ctx, server: usize) {
        if let Some(replica) = &mut self.replica {
            replica.same.remove(&cx.config.servers[server].short);
        }
    }

    /// Forgets removals when all configured servers have the same catalog.
    pub(crate) fn forget_what_all_know(&mut self, base: &mut Base) {
        let servers = &self.adoption.wanted.servers;
        let me = base.cx.config.my().short;
        let Some(replica) = &mut self.replica else { return };
        if let Some(floor) = replica.catalog.to_forget()
            && replica.storing.is_none()
            && servers.iter().all(|server| server.short == me || replica.same.contains(&server.short))
        {
            replica.catalog.raise_floor(floor);
            self.send_brief_to_all(base);
        }
    }

    /// Asks the next server for its records, or repeats a question, if that is due.
    pub(crate) fn repeat_pull(&mut self, base: &mut Base) {
        let Some(replica) = &mut self.replica else { return };
        let patience = patience(replica.is_busy());
        let pulls = &mut replica.pulls;
        if let Some(asked) = &mut pulls.asked {
            if base.cx.now < asked.at + PULL_LIMIT {
                return;
            }
            let server =
                base.cx.config.server_index(asked.server).filter(|server| base.members.view.is_up(*server));
            if let Some(server) = server.filter(|_| asked.tries < PULL_TRIES) {
                return self.send_pull(base, server);
            }
            // The next brief of that server shows whether a difference is left.
            pulls.next.remove(&asked.server);
            pulls.asked = None;
        }
        // The longest wait comes first, because some servers may differ again and again.
        let due =
            pulls.next.iter().filter(|(_, at)| **at + patience <= base.cx.now).min_by_key(|(_, at)| **at);
        let Some(server) = due.map(|(server, _)| *server) else {
            return;
        };
        if pulls.last.is_some_and(|last| base.cx.now < last + PULL_PAUSE) {
            return;
        }
        pulls.next.remove(&server);
        pulls.last = Some(base.cx.now);
        if let Some(server) =
            base.cx.config.server_index(server).filter(|server| base.members.view.is_up(*server))
        {
            let full = pulls.needs_all.then(|| FullList { keys: BTreeSet::new(), floor: u64::MAX });
            self.pull(base, server, None, full);
        }
    }

    /// Asks a server for the page after this bucket and key: of all its records if `full` is some,
    /// otherwise of those that differ.
    fn pull(&mut self, base: &mut Base, server: usize, after: After, full: Option<FullList>) {
        let Some(Replica { pulls, .. }) = &mut self.replica else { return };
        pulls.questions += 1;
        // The session is random, so no answer to an earlier process fits.
        let id = base.cx.channel.seals.session().wrapping_add(pulls.questions);
        let short = base.cx.config.servers[server].short;
        pulls.asked = Some(PullRequest { server: short, id, after, full, at: base.cx.now, tries: 0 });
        self.send_pull(base, server);
    }

    /// Sends the question that waits for its answer.
    fn send_pull(&mut self, base: &mut Base, server: usize) {
        let Some(replica) = &mut self.replica else { return };
        let Some(asked) = &mut replica.pulls.asked else { return };
        asked.at = base.cx.now;
        asked.tries += 1;
        let mut question =
            Exchange { asker: asked.id, ..Exchange::question(&replica.catalog, asked.after.clone()) };
        if asked.full.is_some() {
            // Compared with nothing, every record differs.
            question.sums.fill(0);
        }
        base.cx.ask_long(server, &Message::Exchange(question), true);
        self.plan_catalog_timer(base);
    }

    /// Sends a push that is too long for a datagram.
    pub(crate) fn push_by_stream(&mut self, base: &mut Base, server: usize, push: u64, entries: &[Entry]) {
        let Some(brief) = self.catalog_brief() else { return };
        // If it is also too long for a frame, the brief makes the other server fetch the records.
        let size: usize = entries.iter().map(size_of_entry).sum();
        if size > 2 * limits::CATALOG_PAGE {
            base.cx.send(server, &Message::Catalog(brief));
            return;
        }
        let entries = entries.to_vec();
        let exchange = Exchange { brief, sums: Vec::new(), after: None, file: None, entries, push, asker: 0 };
        base.cx.ask_long(server, &Message::Exchange(exchange), false);
    }

    /// Answers a question for records that differ, or takes in entries to store.
    pub(crate) fn on_exchange_request(
        &mut self,
        base: &mut Base,
        conn: u64,
        server: usize,
        exchange: Exchange,
    ) {
        if exchange.push > 0 {
            let entries = Entries { push: exchange.push, entries: exchange.entries };
            return self.on_entries(base, server, entries);
        }
        let Some(replica) = &self.replica else { return };
        if exchange.sums.len() != BUCKETS {
            return;
        }
        let answer = Message::Exchange(replica.answer(&exchange));
        base.cx.answer_long(conn, server, &answer);
        self.on_brief(base, server, exchange.brief);
    }

    /// Takes in a page of another server's records. Returns true if nothing waits for the disk.
    pub(crate) fn on_exchange_reply(&mut self, base: &mut Base, server: usize, exchange: Exchange) -> bool {
        let short = base.cx.config.servers[server].short;
        let Some(replica) = &mut self.replica else { return false };
        let is_answered = |asked: &mut PullRequest| asked.server == short && asked.id == exchange.asker;
        let Some(mut asked) = replica.pulls.asked.take_if(is_answered) else { return false };
        if exchange.entries.iter().any(|entry| !Catalog::is_sound(entry)) {
            return false;
        }
        let file = exchange.file.and_then(|(version, text)| File::from_text(version, &text));
        let file = file.map(|file| file.at(&replica.local));
        match file {
            Some(file) if file.rank() > replica.catalog.file().rank() => {
                replica.waiting.file = Some((file, short));
            }
            file => replica.catalog.note_file_of(short, file),
        }
        // Only in a complete catalog is a missing record one that was removed.
        let floor = if exchange.brief.complete { exchange.brief.floor } else { 0 };
        if let Some(full) = &mut asked.full {
            full.keys.extend(exchange.entries.iter().map(|(key, _)| key.clone()));
            full.floor = full.floor.min(floor);
            if exchange.after.is_none() && exchange.brief.complete && full.floor == floor {
                replica.pulls.needs_all = false;
                replica.forget_removed(floor, &full.keys);
            }
        }
        let catalog = &replica.catalog;
        if asked.after.is_none() {
            replica.pulls.refused.remove(&short);
        }
        let is_refused = |(key, record): &&Entry| {
            let is_settled = record.value.is_some() && record.bound.is_none() && record.stamp.count <= floor;
            is_settled
                && floor >= catalog.floor()
                && catalog.get(key).is_none()
                && !catalog.wants(key, record)
        };
        if let Some((key, _)) = exchange.entries.iter().find(is_refused) {
            replica.pulls.refused.insert(short, key.clone());
        }
        let known = replica.waiting.entries.len();
        let new = exchange.entries.into_iter().filter(|(key, record)| catalog.wants(key, record));
        replica.waiting.entries.extend(new);
        if exchange.after.is_none() && replica.waiting.entries.len() == known {
            replica.pulls.idle.insert(short, (catalog.brief().records, exchange.brief.records));
        }
        if exchange.after.is_none() && exchange.brief.complete {
            replica.waiting.vouchers.insert(short, exchange.brief.floor);
        }
        match exchange.after {
            Some(after) => self.pull(base, server, Some(after), asked.full),
            // The next brief shows whether a difference is left.
            None => self.plan_catalog_timer(base),
        }
        self.write_next(base);
        self.replica.as_ref().is_some_and(|replica| !replica.is_busy())
    }

    /// Takes in entries that this server has to store and acknowledge.
    pub(crate) fn on_entries(&mut self, base: &mut Base, server: usize, entries: Entries) {
        let short = base.cx.config.servers[server].short;
        let Some(replica) = &mut self.replica else { return };
        if !entries.entries.iter().all(Catalog::is_sound) {
            return;
        }
        let (catalog, push) = (&replica.catalog, entries.push);
        let is_beaten = |(key, record): &&Entry| {
            !catalog.wants(key, record) && catalog.get(key).is_none_or(|known| known.value != record.value)
        };
        // Homes follow from other edits. If another edit set some of them at the same time, the
        // rest of this one still counts, unless it contains nothing but those.
        let lost: Vec<_> = entries.entries.iter().filter(is_beaten).collect();
        let is_home = |(key, _): &&Entry| matches!(key, Key::Home(..));
        let beaten = !lost.is_empty() && (lost.len() == entries.entries.len() || !lost.iter().all(is_home));
        let new: Vec<_> =
            entries.entries.into_iter().filter(|(key, record)| catalog.wants(key, record)).collect();
        if beaten || new.is_empty() {
            let count = catalog.count();
            replica.waiting.entries.extend(new);
            if beaten {
                base.cx.send(server, &Message::Kept(Kept { push, count, beaten, runs: true }));
            } else {
                self.acknowledge(base, vec![(short, push)], count);
            }
        } else {
            let storing = replica.storing.as_ref();
            let on_its_way = storing.is_some_and(|batch| batch.acks.contains(&(short, push)));
            if !on_its_way && !replica.waiting.acks.contains(&(short, push)) {
                replica.waiting.entries.extend(new);
                replica.waiting.acks.push((short, push));
            }
        }
        self.write_next(base);
    }
}

impl Replica {
    /// Returns whether a page of another catalog shows an edit that removed this server, and that
    /// this catalog has missed.
    pub(crate) fn was_removed(&self, id: &str, page: &Exchange) -> bool {
        let key = Key::Server(id.to_owned());
        match page.entries.iter().find(|(entry, _)| *entry == key) {
            Some((key, record)) => record.value.is_none() && self.catalog.wants(key, record),
            // The removal is forgotten, but not that it is older than the floor.
            None => {
                let own = self.catalog.get(&key).filter(|own| own.value.is_some());
                page.brief.complete && own.is_some_and(|own| own.stamp.count <= page.brief.floor)
            }
        }
    }

    /// Returns the records that the asker does not have, up to the length of a page.
    pub(crate) fn answer(&self, question: &Exchange) -> Exchange {
        let file = self.catalog.file();
        let asked = &question.brief;
        // With a file of the same version, the asker only tells its operator how the two differ.
        let is_news = file.rank() >= (asked.version, asked.file != 0) && file.hash != asked.file;
        let mut answer = Exchange {
            brief: self.catalog.brief(),
            sums: Vec::new(),
            after: None,
            file: (is_news && question.after.is_none()).then(|| (file.version, file.text.to_string())),
            entries: Vec::new(),
            push: 0,
            asker: question.asker,
        };
        // The file takes a part of the frame.
        let most = limits::CATALOG_ANSWER - answer.file.as_ref().map_or(0, |(_, text)| text.len());
        let (first, mut after) = match &question.after {
            Some((bucket, key)) => (*bucket, key.clone()),
            None => (0, None),
        };
        let mut size = 0;
        let differs = (first..).take(BUCKETS.saturating_sub(usize::from(first))).filter(|bucket| {
            // A bucket that was begun is finished, even if its sums agree by now.
            let at = usize::from(*bucket);
            self.catalog.sums()[at] != question.sums[at] || *bucket == first && question.after.is_some()
        });
        for number in differs {
            for (key, record) in self.catalog.bucket_from(number, after.take().as_ref()) {
                let entry = (key.clone(), record.clone());
                // The receiver limits the decoded length, so that is what counts here.
                size += size_of_entry(&entry) + size_of::<Entry>();
                if size > most
                    && let Some((last, _)) = answer.entries.last()
                {
                    answer.after = Some((bucket(last.hash()), Some(Key::clone(last))));
                    return answer;
                }
                answer.entries.push(entry);
            }
        }
        answer
    }
}
