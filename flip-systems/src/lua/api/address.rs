//! `flip.ip.add`, `flip.ip.del` and `flip.ip.announce`, by which a script changes the addresses of
//! an interface. They use the same code as flip's own system of addresses.

use std::sync::Arc;

use ipnet::IpNet;
use mlua::{Lua, Value};

use super::arguments::text;
use super::{ApiContext, ApiResult, NativeLookup, synchronous, to_lua_result};
use crate::ip::ScriptAddresses;

type AddressOperation = fn(&ScriptAddresses, IpNet, &str) -> Result<(), String>;

pub(super) fn create_function(lua: &Lua, name: &str, context: &Arc<ApiContext>) -> NativeLookup {
    let (function, operation): (&'static str, AddressOperation) = match name {
        "ip.add" => ("ip.add", ScriptAddresses::add),
        "ip.del" => ("ip.del", ScriptAddresses::remove),
        "ip.announce" => ("ip.announce", ScriptAddresses::announce),
        _ => return Ok(None),
    };

    let context = Arc::clone(context);
    // An operation takes only some tens of microseconds in the kernel, so it need not be async.
    synchronous(lua.create_function(move |lua, (address, interface): (Value, Value)| {
        to_lua_result(lua, apply(&context, function, operation, &address, &interface))
    })?)
}

fn apply(
    context: &ApiContext,
    function: &str,
    operation: AddressOperation,
    address: &Value,
    interface: &Value,
) -> ApiResult<()> {
    let address = text(function, address)?;
    let net = flip_core::config::parse_vip(&address).map_err(|_| {
        format!("{function}: {address:?} is not a valid interface address, with or without a prefix length")
    })?;
    let interface = text(&format!("{function}: interface"), interface)?;

    let addresses = context.shared.addresses().map_err(|error| format!("{function}: {error}"))?;
    operation(addresses, net, &interface).map_err(|error| format!("{function}: {error}"))
}
