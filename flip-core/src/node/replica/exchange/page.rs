//! Answers another server's *pull*, its request for the records that its catalog lacks.
//!
//! The keys of a catalog are hashed into *buckets*, and the request has a checksum (*sum*) for
//! each. The answer has the records of the buckets whose sums differ here. If they are too many for
//! one *page*, its field `after` tells the requester where the next page begins.

use super::is_spread_by_rumor;
use crate::base::limits;
use crate::catalog::disk::size_of_entry;
use crate::catalog::{BUCKETS, Catalog, CatalogEntry, CatalogKey, bucket};
use crate::node::items::base::LowerLayers;
use crate::node::replica::{Replica, ReplicaManager};
use crate::wire::long::LongMessage;
use crate::wire::message::{CatalogExchange, EntriesPush};

impl ReplicaManager {
    /// Answers a pull request with a page of records. The same message type also carries a *push*,
    /// records that the sender wants stored here, if they are too long for a datagram. In that case
    /// `exchange.push` is not zero.
    pub(crate) fn on_exchange_request(
        &mut self,
        base: &mut LowerLayers,
        conn: u64,
        server: usize,
        exchange: CatalogExchange,
    ) {
        if exchange.push > 0 {
            let entries = EntriesPush { push: exchange.push, entries: exchange.entries };
            return self.on_entries(base, server, entries);
        }

        let replica = &self.replica;
        if exchange.sums.len() != BUCKETS {
            return;
        }

        let page = replica.build_page(&exchange, 0);
        // The requester counts as far behind if the page has more records than a server would push
        // to all members at once.
        let is_far_behind = is_spread_by_rumor(&base.cx, page.entries.len());
        base.cx.send_long_response(conn, server, LongMessage::Exchange(page));

        // A request also carries the requester's digest (`brief`), which may make this node pull in
        // return. The digest is ignored if the requester is far behind, because that pull would
        // bring most of its catalog. The requester sends a new digest once it has caught up.
        if !is_far_behind {
            self.on_catalog_digest(base, server, exchange.brief);
        }
    }
}

/// The receiver limits the decoded length of a page, so that is what counts.
fn decoded_len(entry: &CatalogEntry) -> usize {
    size_of_entry(entry) + size_of::<CatalogEntry>()
}

impl Replica {
    /// Returns a page of the whole catalog. The first one also has the purged tombstones.
    pub(crate) fn page_of_all(&self, after: Option<(u16, Option<CatalogKey>)>) -> CatalogExchange {
        let purged: Vec<_> =
            if after.is_none() { self.catalog.purged_tombstones().collect() } else { Vec::new() };
        // Compared with an empty catalog, every record differs.
        let request = CatalogExchange::question(&Catalog::default(), after);

        let mut page = self.build_page(&request, purged.iter().map(decoded_len).sum());
        page.entries.extend(purged);
        page
    }

    /// Returns the records that the requester does not have, up to the length of a page less
    /// the `reserved` bytes.
    pub(crate) fn build_page(&self, request: &CatalogExchange, reserved: usize) -> CatalogExchange {
        debug_assert_eq!(request.sums.len(), BUCKETS, "the caller must check the number of sums");
        let file = self.catalog.file();
        let theirs = &request.brief;

        // Besides its records, a catalog has a config file. `theirs.file` is the hash of the
        // requester's file, or zero if it has none. The first page carries the file from here if
        // that is newer. A different file of the same version is sent too, so that the requester
        // can show its operator how the two differ.
        let sends_file = file.rank() >= (theirs.version, theirs.file != 0) && file.hash != theirs.file;
        let mut page = CatalogExchange {
            brief: self.catalog.digest(),
            sums: Vec::new(),
            after: None,
            file: (sends_file && request.after.is_none()).then(|| (file.version, file.text.to_string())),
            entries: Vec::new(),
            push: 0,
            asker: request.asker,
        };

        // The file takes a part of the frame.
        let max_size =
            limits::MAX_CATALOG_RESPONSE_LEN - page.file.as_ref().map_or(0, |(_, text)| text.len());
        let (first_bucket, mut after_key) = request.after.clone().unwrap_or_default();
        let mut size = reserved;

        for number in (first_bucket..).take(BUCKETS.saturating_sub(usize::from(first_bucket))) {
            let their_sum = request.sums[usize::from(number)];
            // A bucket that was begun is finished, even if its sums agree by now.
            let was_begun = number == first_bucket && request.after.is_some();
            if self.catalog.sums()[usize::from(number)] == their_sum && !was_begun {
                continue;
            }

            for (key, record) in self.catalog.bucket_from(number, their_sum, after_key.take().as_ref()) {
                let entry = (key.clone(), record.clone());
                size += decoded_len(&entry);
                if size > max_size
                    && let Some((last, _)) = page.entries.last()
                {
                    page.after = Some((bucket(last.hash()), Some(CatalogKey::clone(last))));
                    return page;
                }
                page.entries.push(entry);
            }
        }
        page
    }
}
