//! `flip.env`, `flip.read` and `flip.write`: the environment and the files of this host.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;
use std::sync::Arc;

use flip_runtime::text_file;
use mlua::{BString, Lua, LuaString, Value};

use super::arguments::bytes;
use super::{ApiContext, ApiResult};
use crate::lua::limits::MAX_TEXT_BYTES;

pub(super) fn env(lua: &Lua, name: &Value, context: &ApiContext) -> ApiResult<Option<LuaString>> {
    let name = OsString::from_vec(bytes("env", name)?);
    let Some(value) = std::env::var_os(name) else { return Ok(None) };

    context.note_secret(value.as_encoded_bytes());
    lua.create_string(value.into_vec()).map(Some).map_err(|error| error.to_string())
}

pub(super) async fn read(context: Arc<ApiContext>, name: Value) -> ApiResult<BString> {
    read_with(context, name, text_file::read_bytes).await
}

/// Like `read`, for the files with secrets that flip's own modules read.
pub(super) async fn read_text(context: Arc<ApiContext>, name: Value) -> ApiResult<BString> {
    read_with(context, name, |file, limit| text_file::read(file, limit).map(String::into_bytes)).await
}

async fn read_with(
    context: Arc<ApiContext>,
    name: Value,
    read: fn(File, usize) -> io::Result<Vec<u8>>,
) -> ApiResult<BString> {
    let path = context.shared.resolve_path(OsString::from_vec(bytes("read", &name)?).into());
    let reader = tokio::task::spawn_blocking(move || {
        let content = open_regular_file(&path).and_then(|file| read(file, MAX_TEXT_BYTES));
        content.map_err(|error| format!("read: {}: {error}", path.display()))
    });
    let content = reader.await.map_err(|error| format!("read: {error}"))??;

    context.note_secret(&content);
    Ok(BString::from(content))
}

fn open_regular_file(path: &Path) -> io::Result<File> {
    // It is opened without blocking, because a FIFO would occupy the thread forever.
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("not a regular file")) }
}

pub(super) async fn write(context: Arc<ApiContext>, (name, content): (Value, Value)) -> ApiResult<()> {
    let path = context.shared.resolve_path(OsString::from_vec(bytes("write", &name)?).into());
    let content = bytes("write: content", &content)?;
    if content.len() > MAX_TEXT_BYTES {
        return Err(format!("write: the content is longer than {MAX_TEXT_BYTES} bytes"));
    }

    let writer = tokio::task::spawn_blocking(move || {
        replace_file(&path, &content).map_err(|error| format!("write: {}: {error}", path.display()))
    });
    writer.await.map_err(|error| format!("write: {error}"))?
}

/// Replaces a file atomically. It follows no link at the file's name, because other users may be
/// able to write to the directory.
fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let previous = fs::symlink_metadata(path).ok();
    if previous.as_ref().is_some_and(|previous| !previous.is_file()) {
        return Err(io::Error::other("not a regular file"));
    }

    // The previous file may be private, so nobody may open the new one before it has that mode.
    let mode = if previous.is_some() { 0o600 } else { 0o644 };
    let temporary = path.with_file_name(format!(".flip-{:016x}", RandomState::new().hash_one(path)));
    let file = File::options().write(true).create_new(true).mode(mode).open(&temporary)?;

    let result = fill_file(file, content, previous).and_then(|()| fs::rename(&temporary, path));
    if result.is_err() {
        // The first error is the one to report.
        let _ = fs::remove_file(&temporary);
    }
    result
}

fn fill_file(mut file: File, content: &[u8], previous: Option<Metadata>) -> io::Result<()> {
    if let Some(previous) = previous {
        fchown(&file, Some(previous.uid()), Some(previous.gid()))?;
        file.set_permissions(previous.permissions())?;
    }
    file.write_all(content)?;
    file.sync_all()
}
