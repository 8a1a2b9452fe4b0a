//! Tables of the members and of the items.

use std::time::Duration;

use flip_core::status::Status;

use crate::commands::status::{header_row, items_table, member_row, write_table};

pub fn members(status: &Status, colour: bool) -> String {
    let mut rows =
        vec![header_row(&["MEMBER", "STATE", "SINCE", "ADDRESS", "PRIORITY", "GENERATION", "LOSS", "NOTES"])];
    rows.extend(status.members.iter().map(|member| member_row(member, Duration::ZERO)));
    let mut out = String::new();
    write_table(&mut out, &rows, colour);
    out
}

pub fn items(status: &Status, colour: bool) -> String {
    let mut out = String::new();
    write_table(&mut out, &items_table(status, Duration::ZERO), colour);
    out
}
