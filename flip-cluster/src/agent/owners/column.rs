//! The owners of a system's items, in chunks that snapshots share. A change copies only its chunk.

use std::sync::Arc;

const CHUNK_LEN: usize = 256;

/// For each item, the position of the server that owns it.
#[derive(Clone, Default)]
pub(super) struct OwnerColumn(Vec<Arc<[Option<u32>; CHUNK_LEN]>>);

impl OwnerColumn {
    pub(super) fn get(&self, item: usize) -> Option<usize> {
        self.0.get(item / CHUNK_LEN)?[item % CHUNK_LEN].map(|server| server as usize)
    }

    pub(super) fn set(&mut self, item: usize, owner: Option<usize>) {
        if self.get(item) == owner {
            return;
        }

        let chunk = item / CHUNK_LEN;
        if chunk >= self.0.len() {
            self.0.resize(chunk + 1, Arc::new([None; CHUNK_LEN]));
        }
        Arc::make_mut(&mut self.0[chunk])[item % CHUNK_LEN] = owner.map(|server| server as u32);
    }
}

impl FromIterator<Option<usize>> for OwnerColumn {
    fn from_iter<I: IntoIterator<Item = Option<usize>>>(owners: I) -> Self {
        let mut column = Self::default();
        for (item, owner) in owners.into_iter().enumerate() {
            column.set(item, owner);
        }
        column
    }
}
