//! The container's launcher and the carrier as the ports that the personality works with.

use crate::ports::{Carry, Done, Launch, LaunchDone, LaunchFailure, Launched, SignalDone};
use dvs_carry::{
    CarriedDescriptor, Carrier, InheritedDescriptor, LocalDescriptor, ProgramKey, Refusal,
    TerminalAttributes,
};
use dvs_container::Launcher;
use dvs_container::launch::{LaunchId, LaunchSpec, SignalSender, SocketRequest};
use dvs_container::view::{Seen, ViewRequest};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The launcher of a container, and where its processes are.
#[derive(Debug, Clone)]
pub struct ContainerLauncher {
    /// The launcher.
    pub launcher: Launcher,
    /// Pid 1 of the container, outside.
    pub init: u32,
    /// Pid of the launcher itself.
    pub launcher_pid: u32,
}

impl Launch for ContainerLauncher {
    fn next_id(&self) -> LaunchId {
        self.launcher.next_id()
    }

    fn launch(
        &self,
        id: LaunchId,
        spec: LaunchSpec,
        passed: Vec<OwnedFd>,
    ) -> Result<Launched, LaunchFailure> {
        let borrowed: Vec<BorrowedFd<'_>> = passed.iter().map(AsFd::as_fd).collect();
        match self.launcher.launch_as(id, spec, &borrowed) {
            Ok(launched) => Ok(Launched { pid: launched.pid, host_pid: launched.host_pid }),
            Err(error) => Err(LaunchFailure { errno: error.errno, step: error.step }),
        }
    }

    fn launch_then(&self, id: LaunchId, spec: LaunchSpec, passed: Vec<OwnedFd>, done: LaunchDone) {
        let borrowed: Vec<BorrowedFd<'_>> = passed.iter().map(AsFd::as_fd).collect();
        self.launcher.launch_then(id, spec, &borrowed, move |result| {
            done(match result {
                Ok(launched) => Ok(Launched { pid: launched.pid, host_pid: launched.host_pid }),
                Err(error) => Err(LaunchFailure { errno: error.errno, step: error.step }),
            });
        });
    }

    fn seek_listener(&self) -> Result<OwnedFd, i32> {
        self.launcher.seek_listener()
    }

    fn choose_segment_id(&self, id: u32) -> Result<(), i32> {
        self.launcher.choose_segment_id(id)
    }

    fn trap_seeks(&self, id: LaunchId) {
        self.launcher.trap_seeks(id);
    }

    fn open(&self, path: &[u8], flags: i32) -> Result<OwnedFd, i32> {
        self.launcher.open(path, flags)
    }

    fn view(&self, request: ViewRequest) -> Result<(Seen, Option<OwnedFd>), i32> {
        self.launcher.view(request)
    }

    fn socket(&self, request: SocketRequest) -> Result<OwnedFd, i32> {
        self.launcher.socket(request, None)
    }

    fn release(&self, id: LaunchId) {
        self.launcher.release(id);
    }

    fn abort(&self, id: LaunchId) {
        self.launcher.abort(id);
    }

    fn signal(&self, target: i32, signal: i32, sender: Option<SignalSender>) -> Result<(), i32> {
        self.launcher.signal(target, signal, sender)
    }

    fn signal_then(
        &self,
        target: i32,
        signal: i32,
        sender: Option<SignalSender>,
        done: SignalDone,
    ) {
        self.launcher.signal_then(target, signal, sender, done);
    }

    fn order(&self, id: LaunchId, number: u32, signal: i32, sender: SignalSender) {
        self.launcher.order(id, number, signal, sender);
    }

    fn last_pid(&self) -> Result<u32, i32> {
        self.launcher.last_pid()
    }

    fn aim_pids(&self, next: u32) -> Result<(), i32> {
        self.launcher.aim_pids(next).map(|_| ())
    }

    fn process(&self) -> u32 {
        self.launcher_pid
    }

    fn processes_for_listing(&self) -> Vec<(u32, u32)> {
        dvs_container::pids::for_listing(self.init, self.launcher_pid)
    }

    fn processes(&self) -> Vec<(u32, u32)> {
        dvs_container::pids::of_container(self.init, self.launcher_pid).unwrap_or_default()
    }
}

impl Carry for Carrier {
    fn carrier(&self) -> Option<&Carrier> {
        Some(self)
    }

    fn export(
        &self,
        to: u16,
        program: ProgramKey,
        process: u32,
        descriptors: Vec<InheritedDescriptor>,
    ) -> Result<Vec<CarriedDescriptor>, Refusal> {
        self.exporter().export_of(to, program, process, descriptors)
    }

    fn withdraw(&self, program: ProgramKey) {
        self.exporter().abort(program);
    }

    fn drain(&self, program: ProgramKey, done: Done) {
        self.exporter().drain(program, move |_| done());
    }

    fn drain_checked(&self, program: ProgramKey, done: Box<dyn FnOnce(bool) + Send>) {
        self.exporter().drain(program, move |it| done(it == dvs_carry::DrainOutcome::Drained));
    }

    fn hold(&self, program: ProgramKey) {
        self.exporter().hold(program);
    }

    fn release(&self, program: ProgramKey) {
        self.exporter().release(program);
    }

    fn finished(&self, program: ProgramKey) {
        self.exporter().finished(program);
    }

    fn terminal_changed(&self, program: ProgramKey) {
        self.exporter().terminal_changed(program);
    }

    fn is_stand_in(&self, device: u64) -> bool {
        Carrier::is_stand_in(self, device)
    }

    fn order_terminal(&self, device: u64, order: dvs_carry::TerminalOrder) {
        Carrier::order_terminal(self, device, order);
    }

    fn press_key(&self, device: u64, signal: i32) -> bool {
        Carrier::press_key(self, device, signal)
    }

    fn keep_room(&self, inode: u64) {
        Carrier::keep_room(self, inode);
    }

    fn set_terminal(
        &self,
        device: u64,
        attributes: TerminalAttributes,
        flush: bool,
    ) -> Option<Result<(), i32>> {
        Carrier::set_terminal(self, device, attributes, flush)
    }

    fn import(
        &self,
        from: u16,
        program: ProgramKey,
        descriptors: Vec<CarriedDescriptor>,
    ) -> Result<Vec<LocalDescriptor>, i32> {
        self.importer().import(from, program, descriptors).map_err(|error| match error {
            dvs_carry::ImportError::Failed { error, .. } => error.errno,
            _ => libc::EPROTO,
        })
    }

    fn body_ready(
        &self,
        program: ProgramKey,
        process: u32,
        duplicate: &dyn Fn(i32) -> Option<OwnedFd>,
    ) -> bool {
        self.importer().body_exists(program, process);
        self.importer().body_ready(program, duplicate)
    }

    fn discard(&self, program: ProgramKey) {
        self.importer().abort(program);
    }

    fn body_ended(&self, program: ProgramKey, killed: bool) {
        if killed {
            self.importer().body_killed(program);
        }
        self.importer().body_ended(program, || ());
    }

    fn node_gone(&self, node: u16) {
        Carrier::node_gone(self, node);
    }
}
