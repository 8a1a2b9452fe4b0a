//! `flip.env` and `flip.read`: the environment and the files of this host.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;

use mlua::{BString, Lua, LuaString, Value};

use super::arguments::bytes;
use super::{ApiContext, ApiResult};
use crate::lua::limits::MAX_TEXT_BYTES;

pub(super) fn env(lua: &Lua, name: &Value, context: &ApiContext) -> ApiResult<Option<LuaString>> {
    let name = OsString::from_vec(bytes("env", name)?);
    let Some(value) = std::env::var_os(name) else { return Ok(None) };

    // The value may be a secret, so it is redacted if `flip hook run` records the script's
    // requests. The same applies to the content of a file in `read`.
    context.note_secret(value.as_encoded_bytes());
    lua.create_string(value.into_vec()).map(Some).map_err(|error| error.to_string())
}

pub(super) async fn read(context: Arc<ApiContext>, name: Value) -> ApiResult<BString> {
    let path = context.shared.resolve_path(OsString::from_vec(bytes("read", &name)?).into());
    let reader = tokio::task::spawn_blocking(move || read_regular_file(&path));
    let content = reader.await.map_err(|error| format!("read: {error}"))??;

    context.note_secret(&content);
    Ok(BString::from(content))
}

fn read_regular_file(path: &Path) -> ApiResult<Vec<u8>> {
    let failed = |error: io::Error| format!("read: {}: {error}", path.display());

    // It is opened without blocking, because a FIFO would occupy the thread forever.
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path).map_err(failed)?;
    if !file.metadata().map_err(failed)?.is_file() {
        return Err(format!("read: {} is not a regular file", path.display()));
    }

    let mut content = Vec::new();
    file.take(MAX_TEXT_BYTES as u64 + 1).read_to_end(&mut content).map_err(failed)?;
    if content.len() > MAX_TEXT_BYTES {
        return Err(format!("read: {} is longer than {MAX_TEXT_BYTES} bytes", path.display()));
    }
    Ok(content)
}
