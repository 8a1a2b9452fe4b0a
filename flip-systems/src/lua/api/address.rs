//! The functions of `flip.ip`, by which a script changes the addresses of an interface. They use
//! the same code as flip's own system of addresses.

use std::sync::Arc;

use ipnet::IpNet;
use mlua::{IntoLuaMulti, Lua, Value};

use super::arguments::text;
use super::{ApiContext, ApiResult, NativeLookup, synchronous, to_lua_result};
use crate::ip::ScriptAddresses;

type AddressOperation<T> = fn(&ScriptAddresses, IpNet, &str) -> Result<T, String>;

pub(super) fn create_function(lua: &Lua, name: &str, context: &Arc<ApiContext>) -> NativeLookup {
    match name {
        "ip.add" => wrap(lua, context, "ip.add", ScriptAddresses::add),
        "ip.del" => wrap(lua, context, "ip.del", ScriptAddresses::remove),
        "ip.has" => wrap(lua, context, "ip.has", ScriptAddresses::has),
        "ip.link_problem" => wrap(lua, context, "ip.link_problem", ScriptAddresses::link_problem),
        "ip.announce" => wrap(lua, context, "ip.announce", ScriptAddresses::announce),
        _ => Ok(None),
    }
}

fn wrap<T: IntoLuaMulti + 'static>(
    lua: &Lua,
    context: &Arc<ApiContext>,
    function: &'static str,
    operation: AddressOperation<T>,
) -> NativeLookup {
    let context = Arc::clone(context);
    // An operation takes only some tens of microseconds in the kernel, so it need not be async.
    synchronous(lua.create_function(move |lua, (address, interface): (Value, Value)| {
        to_lua_result(lua, apply(&context, function, operation, &address, &interface))
    })?)
}

fn apply<T>(
    context: &ApiContext,
    function: &str,
    operation: AddressOperation<T>,
    address: &Value,
    interface: &Value,
) -> ApiResult<T> {
    let address = text(function, address)?;
    let net = flip_core::config::parse_vip(&address).map_err(|_| {
        format!("{function}: {address:?} is not a valid interface address, with or without a prefix length")
    })?;
    let interface = text(&format!("{function}: interface"), interface)?;

    let addresses = context.shared.addresses().map_err(|error| format!("{function}: {error}"))?;
    operation(addresses, net, &interface).map_err(|error| format!("{function}: {error}"))
}
