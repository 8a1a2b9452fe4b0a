//! The format of the catalog's file in the state directory. This module only encodes and decodes,
//! and the runtime does the I/O.
//!
//! ```text
//! file   = "flip catalog 1\n", frame, frame, ...
//! frame  = header, page, page, ...
//! header = length of the pages (4 bytes), their checksum (16), checksum of these 20 bytes (4)
//! page   = length (4 bytes), DiskPage
//! ```
//!
//! The first frame has the whole catalog. Each later change is appended as one frame, so a power
//! cut can damage only the last frame, which is then called *torn*.

use super::entry::CatalogEntry;
use super::file::FileLayer;
use super::store::Catalog;
use crate::base::codec::{self, CorruptFile};
use crate::base::limits;

/// The first line of the file.
const MAGIC: &[u8] = b"flip catalog 1\n";
/// Size of a frame's header: the length and checksum of the content, and the checksum of these two.
const FRAME_HEADER_LEN: usize = 4 + 16 + 4;

/// A page of catalog data. A frame has one or more.
#[derive(bincode::Encode, bincode::Decode)]
struct DiskPage {
    /// Version and text of a file layer that replaces the previous one.
    file: Option<(u64, String)>,
    /// As `Catalog::floor`.
    floor: u64,
    /// As [`Catalog::is_complete`].
    complete: bool,
    entries: Vec<CatalogEntry>,
}

/// Returns the whole file for this catalog.
#[must_use]
pub fn encode_file(catalog: &Catalog) -> Vec<u8> {
    let records = catalog.records().map(|(key, record)| (key.clone(), record.clone()));
    let entries = records.chain(catalog.purged_tombstones());
    [MAGIC, &encode_frame(Some(catalog.file()), catalog, entries)].concat()
}

/// Returns a file with one frame that has this content and valid checksums, for fuzzers.
#[must_use]
pub fn file_with_raw_frame(content: &[u8]) -> Vec<u8> {
    [MAGIC, &with_frame_header(content)].concat()
}

/// Returns a frame that adds these changes to a catalog's file.
#[must_use]
pub fn frame(file: Option<&FileLayer>, catalog: &Catalog, entries: Vec<CatalogEntry>) -> Vec<u8> {
    encode_frame(file, catalog, entries.into_iter())
}

fn encode_frame(
    file: Option<&FileLayer>,
    catalog: &Catalog,
    entries: impl Iterator<Item = CatalogEntry>,
) -> Vec<u8> {
    let floor = catalog.floor();
    let complete = catalog.is_complete();
    let new_page = |file, entries| DiskPage { file, floor, complete, entries };

    let mut content = Vec::new();
    let file = file.map(|file| (file.version, file.text.to_string()));
    // The first page has no entries. It is always written, so that a frame without entries still
    // stores the floor and the completeness.
    encode_page(&new_page(file, Vec::new()), &mut content);

    let mut page = Vec::new();
    let mut size = 0;
    for entry in entries {
        size += size_of_entry(&entry);
        page.push(entry);
        if size > limits::MAX_CATALOG_PAGE_LEN {
            encode_page(&new_page(None, std::mem::take(&mut page)), &mut content);
            size = 0;
        }
    }
    if !page.is_empty() {
        encode_page(&new_page(None, page), &mut content);
    }

    with_frame_header(&content)
}

fn with_frame_header(content: &[u8]) -> Vec<u8> {
    let mut bytes = u32::try_from(content.len()).unwrap_or(u32::MAX).to_be_bytes().to_vec();
    bytes.extend(frame_checksum(content));
    let check = frame_checksum(&bytes);
    bytes.extend(&check[..4]);
    bytes.extend(content);
    bytes
}

/// Returns the approximate size of an entry in bytes: its texts, and 48 bytes for the stamps and
/// the other fields.
pub(crate) fn size_of_entry((key, record): &CatalogEntry) -> usize {
    key.len() + record.value.as_ref().map_or(0, |value| value.len()) + 48
}

fn encode_page(page: &DiskPage, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend([0; 4]);
    codec::encode(page, out);
    let len = u32::try_from(out.len() - start - 4).unwrap_or(u32::MAX);
    out[start..start + 4].copy_from_slice(&len.to_be_bytes());
}

fn frame_checksum(content: &[u8]) -> [u8; 16] {
    let hash = blake3::hash(content);
    std::array::from_fn(|at| hash.as_bytes()[at])
}

/// Reads a file. Also returns whether its last frame was torn. Such a frame was never acknowledged,
/// and the file must be replaced before anything is appended.
///
/// # Errors
/// If the file has another format, or is damaged elsewhere than at its end.
pub fn read(bytes: &[u8]) -> Result<(Catalog, bool), CorruptFile> {
    let frames = bytes.strip_prefix(MAGIC).ok_or(CorruptFile)?;
    let mut catalog = Catalog::default();
    // The first frame cannot be torn, because it was complete before the file got its name.
    let Frame::Applied { mut rest } = read_frame(frames, &mut catalog)? else { return Err(CorruptFile) };
    while !rest.is_empty() {
        match read_frame(rest, &mut catalog)? {
            Frame::Applied { rest: after } => rest = after,
            Frame::Torn => return Ok((catalog, true)),
        }
    }
    Ok((catalog, false))
}

/// The result of reading a frame.
enum Frame<'b> {
    /// `rest` has the bytes after the frame.
    Applied {
        rest: &'b [u8],
    },
    Torn,
}

/// Applies the first frame of `bytes` to the catalog.
fn read_frame<'b>(bytes: &'b [u8], catalog: &mut Catalog) -> Result<Frame<'b>, CorruptFile> {
    let Some((head, rest)) = bytes.split_at_checked(FRAME_HEADER_LEN) else { return Ok(Frame::Torn) };
    if frame_checksum(&head[..20])[..4] != head[20..] {
        return torn_if_zeros(rest);
    }

    let len = u32::from_be_bytes(std::array::from_fn(|at| head[at])) as usize;
    let Some((content, after)) = rest.split_at_checked(len) else { return Ok(Frame::Torn) };
    if frame_checksum(content) != head[4..20] {
        return torn_if_zeros(after);
    }

    let mut pages = content;
    while let Some((len, rest)) = pages.split_at_checked(4) {
        let len = u32::from_be_bytes(std::array::from_fn(|at| len[at])) as usize;
        let (page, rest) = rest.split_at_checked(len).ok_or(CorruptFile)?;
        apply_page(codec::decode(page).map_err(|_| CorruptFile)?, catalog)?;
        pages = rest;
    }
    if pages.is_empty() { Ok(Frame::Applied { rest: after }) } else { Err(CorruptFile) }
}

/// Tells a torn frame from a damaged one by the bytes that follow it. After an interrupted write, a
/// file system has the beginning of the data, and maybe zeros after it.
fn torn_if_zeros(rest: &[u8]) -> Result<Frame<'_>, CorruptFile> {
    if rest.iter().all(|byte| *byte == 0) { Ok(Frame::Torn) } else { Err(CorruptFile) }
}

fn apply_page(page: DiskPage, catalog: &mut Catalog) -> Result<(), CorruptFile> {
    if let Some((version, text)) = page.file {
        catalog.set_file(FileLayer::from_text(version, &text).ok_or(CorruptFile)?);
    }
    catalog.raise_floor(page.floor);
    catalog.set_complete(page.complete);
    catalog.is_inherited = page.complete;

    for entry in page.entries {
        if !Catalog::is_sound(&entry) {
            return Err(CorruptFile);
        }
        let (key, record) = entry;
        catalog.merge_from_snapshot(key, record);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::{CatalogKey, CatalogRecord, LamportStamp};
    use super::*;

    fn entry(n: u64, value: Option<&str>) -> CatalogEntry {
        let stamp = LamportStamp { count: n, writer: 7 };
        let record = CatalogRecord { value: value.map(Into::into), stamp, born: stamp, bound: None };
        (CatalogKey::Item("ip".into(), n.to_string()), record)
    }

    fn some() -> Catalog {
        let mut catalog =
            Catalog::new(FileLayer::from_text(3, r#"{"servers":{"a":{"ip":"10.0.0.1"}}}"#).expect("one"));
        for n in 1..50 {
            let (key, record) = entry(n, (n % 3 > 0).then_some("\"x\""));
            catalog.merge(key, record);
        }
        catalog
    }

    fn same(one: &Catalog, other: &Catalog) -> bool {
        one.digest() == other.digest() && one.file() == other.file() && one.records().eq(other.records())
    }

    #[test]
    fn a_torn_last_frame_is_dropped() {
        let mut catalog = some();
        let mut bytes = encode_file(&catalog);
        let (read_back, torn) = read(&bytes).expect("it is whole");
        assert!(same(&read_back, &catalog) && !torn);
        let before = bytes.len();
        let added = vec![entry(90, Some("\"y\"")), entry(3, Some("\"z\""))];
        let old = catalog.clone();
        catalog.raise_floor(2);
        bytes.extend(frame(None, &catalog, added.clone()));
        for (key, record) in added {
            catalog.merge(key, record);
        }
        let (read_back, torn) = read(&bytes).expect("it is whole");
        assert!(same(&read_back, &catalog) && !torn);
        for cut in before + 1..bytes.len() {
            let (read_back, torn) = read(&bytes[..cut]).expect("the rest is whole");
            assert!(same(&read_back, &old) && torn, "{cut} bytes");
            let mut zeros = bytes[..cut].to_vec();
            zeros.resize(bytes.len(), 0);
            if zeros != bytes {
                let (read_back, torn) = read(&zeros).expect("the rest is whole");
                assert!(same(&read_back, &old) && torn, "zeros from {cut} on");
            }
        }
    }

    #[test]
    fn damage_is_never_read_as_something_else() {
        let bytes = [
            encode_file(&some()),
            frame(None, &some(), vec![entry(60, None)]),
            frame(None, &some(), vec![entry(61, None)]),
        ]
        .concat();
        let whole_file = encode_file(&some()).len();
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x55;
            match read(&damaged) {
                Err(CorruptFile) => {}
                // Only a frame at the end that could be incomplete is left out.
                Ok((catalog, torn)) => {
                    assert!(torn && at >= whole_file, "byte {at}");
                    assert!(catalog.len() < 51, "byte {at}");
                }
            }
        }
        for text in [&b""[..], b"flip catalog 2\n", b"flip catalog 1\n", b"x"] {
            assert!(read(text).is_err(), "{text:?}");
        }
        for at in 0..whole_file {
            assert!(read(&bytes[..at]).is_err(), "{at} bytes");
        }
    }
}
