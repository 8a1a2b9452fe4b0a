//! Replaces `file.rs` if the feature `file` is off, so that the callers need no `cfg`. No value of
//! these types exists, so their methods can never run.

use std::convert::Infallible;
use std::path::Path;

use flip_core::internal::{Effect, ServerFile, StateWrite};
use flip_core::{HookCall, Input, Node, Time};
use flip_runtime::driver::{Driver, Exit};
use flip_runtime::internal::EffectHandler;
use flip_runtime::state::StoreCallback;

use super::Settings;
use crate::error::Error;

pub(super) type Wakeup = Infallible;

pub(super) enum MemberFile {}

impl MemberFile {
    pub(super) fn read(_: &Path, _: &Settings) -> Result<Self, Error> {
        unreachable!("only `Cluster::from_file` sets a file")
    }

    pub(super) const fn server_file(&self) -> ServerFile {
        match *self {}
    }

    pub(super) async fn start(self) -> Result<(EventLoop, Driver), Error> {
        match self {}
    }
}

pub(super) enum EventLoop {}

impl EventLoop {
    pub(super) const fn begin_leave(&self, _: &Driver) {
        match *self {}
    }

    pub(super) async fn finish(self, _: Exit) -> Result<(), Error> {
        match self {}
    }
}

impl EffectHandler for EventLoop {
    type Wakeup = Wakeup;

    async fn wait(&mut self) -> Wakeup {
        match *self {}
    }

    fn handle_wakeup(&mut self, _: &mut Driver, wakeup: Wakeup) {
        match wakeup {}
    }

    fn start_hook(&mut self, _: &Node, _: HookCall) -> Option<Input<'static>> {
        match *self {}
    }

    fn handle_effect(&mut self, _: &Node, _: Effect) -> Option<Input<'static>> {
        match *self {}
    }

    fn store(&mut self, _: &Node, _: StateWrite, _: StoreCallback) {
        match *self {}
    }

    fn end_turn(&mut self, _: &mut Driver) -> Option<Time> {
        match *self {}
    }
}
