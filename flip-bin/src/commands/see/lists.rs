//! Tables of the members and of the items.

use std::time::Duration;

use flip_core::status::Status;

use crate::commands::status::{head, items_table, member_row, table};

pub fn members(status: &Status, colour: bool) -> String {
    let mut rows =
        vec![head(&["MEMBER", "STATE", "SINCE", "ADDRESS", "PRIORITY", "GENERATION", "LOSS", "NOTES"])];
    rows.extend(status.members.iter().map(|member| member_row(member, Duration::ZERO)));
    let mut out = String::new();
    table(&mut out, &rows, colour);
    out
}

pub fn items(status: &Status, colour: bool) -> String {
    let mut out = String::new();
    table(&mut out, &items_table(status, Duration::ZERO), colour);
    out
}
