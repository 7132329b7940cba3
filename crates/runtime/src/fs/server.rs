//! The file-system server of a container, at its home; and what its programs begin with.

use crate::takeover::Lasting;
use crate::transport::Clients;
use dvs_api::error::reason;
use dvs_api::protocol::{
    ContainerOptions, Failure, NetworkOption, ShareMode, ShareOption, WindowSize,
};
use dvs_api::settings::Settings;
use dvs_container::messages::Bind;
use dvs_container::network::NAME_SERVER;
use dvs_dvk::Endpoint;
use dvs_fs::messages::{ClientId, Handle, InodeId, Reply, Request};
use dvs_fs::tree::HostFile;
use dvs_fs::tree::host::mirror::{Mirrors, Taps};
use dvs_fs::{
    ConfigError, FileServer, IdMap, Image, LayoutOptions, Share, SystemClock, TreeConfig,
};
use dvs_fs_client::{Client, ClientError, ClientOptions, FsTransport, TransportError};
use dvs_replica::snapshot::VolumeTap;
use dvs_store::folders::{Folders, private_folder};
use dvs_sys::{pipe, process, terminal};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

/// The server of one container.
pub(crate) struct FileService {
    /// None after the end.
    server: Mutex<Option<Arc<FileServer>>>,
    clients: Arc<Clients>,
    upper: PathBuf,
    /// That stays when the container ends.
    is_kept: bool,
    /// It outlives this process, by a journal.
    is_lasting: bool,
    /// The home's kernel may read the image's binaries directly.
    shares_image_pages: bool,
    /// The host's folder that covers the tree's `/tmp`, if one does.
    pub(crate) tmp: OnceLock<PathBuf>,
}

/// What a container's files are made from.
pub struct Files<'a> {
    /// What the user wants.
    pub options: &'a ContainerOptions,
    /// The one id of an ordinary user's container.
    pub single: (u32, u32),
    /// Its host name.
    pub hostname: &'a str,
}

impl FileService {
    /// Starts it over the container's folder, or, to be found again after the container's end, over `kept`,
    /// if the file system there can do that. `is_alone`: the container has one node.
    ///
    /// # Errors
    /// When a folder cannot be used.
    pub(crate) fn start(
        (files, mirrors, is_alone): (&Files<'_>, Mirrors, bool),
        folder: &Path,
        kept: Option<PathBuf>,
        clients: Arc<Clients>,
        lasting: Option<&Lasting>,
    ) -> Result<Self, Failure> {
        let failed = |error| Failure::new(format!("the container's files: {error}"));
        let is_lasting = lasting.is_some();
        let settings = Settings::of(files.options)?;
        let shares_image_pages = !settings.file_server;
        let mut layout = files.layout(is_alone && (kept.is_none() || !settings.file_server));
        layout.mirrors = mirrors;
        if let Some(checkpoint) = kept.as_deref().and_then(dvs_store::checkpoints::being_restored) {
            layout.inode_numbers = dvs_store::checkpoints::inode_numbers(&checkpoint);
            layout.change_times = dvs_store::checkpoints::change_times(&checkpoint);
        }
        let open = |upper: &Path, keeps: bool| {
            let config = files.config(upper.to_owned(), keeps);
            let notifier = Arc::clone(&clients);
            let clock = Arc::new(SystemClock);
            let succession = lasting.map(Lasting::succession);
            FileServer::with_options(&config, &layout, clock, notifier, succession)
        };
        // Whether the tree is a clone. That has marks, as a kept one has, also if it ends with its container.
        let prepare = |upper: &Path, durable: bool| {
            private_folder(upper)?;
            if let Some(checkpoint) = dvs_store::checkpoints::being_restored(upper)
                && dvs_store::checkpoints::has_files(&checkpoint)
            {
                let (name, tree) =
                    (dvs_store::checkpoints::FILES, files.config(upper.to_owned(), true));
                return dvs_store::snapshots::clone(&checkpoint, name, &tree, durable)
                    .map(|()| true);
            }
            let Some(name) = files.options.image.snapshot() else { return Ok(false) };
            let (state, tree) = (Folders::of_process().state, files.config(upper.to_owned(), true));
            dvs_store::snapshots::clone(&state, name, &tree, durable).map(|()| true)
        };
        if let Some(kept) = kept {
            dvs_fs::tree::host::snapshot::prefer_subvolume(&kept);
            prepare(&kept, true)?;
            match open(&kept, true) {
                Err(ConfigError::CannotKeep(_)) => {}
                server => {
                    let server = Mutex::new(Some(Arc::new(server.map_err(failed)?)));
                    return Ok(FileService {
                        server,
                        clients,
                        upper: kept,
                        is_kept: true,
                        is_lasting,
                        shares_image_pages,
                        tmp: OnceLock::new(),
                    });
                }
            }
        }
        let output = settings.output_layer;
        let upper = output.clone().unwrap_or_else(|| folder.join("upper"));
        let has_marks = prepare(&upper, false)? || output.is_some();
        let server = Mutex::new(Some(Arc::new(open(&upper, has_marks).map_err(failed)?)));
        Ok(FileService {
            server,
            clients,
            upper,
            is_kept: false,
            is_lasting,
            shares_image_pages,
            tmp: OnceLock::new(),
        })
    }

    /// Where what programs write stays when the container ends.
    pub(crate) fn kept(&self) -> Option<&PathBuf> {
        self.is_kept.then_some(&self.upper)
    }

    /// The folder of what programs write.
    pub(crate) fn upper(&self) -> &PathBuf {
        &self.upper
    }

    /// The client holds objects and open files that the server of a daemon that died has answered; see
    /// [`FileServer::adopt`].
    pub(crate) fn adopt(&self, client: ClientId, objects: &[u64], last_handle: u64) -> Vec<u64> {
        let server = self.server();
        server.map_or_else(Vec::new, |server| server.adopt(client, objects, last_handle))
    }

    /// The paths and inode numbers of the files in `open`, and of others that programs have used.
    pub(crate) fn inode_numbers(&self) -> Vec<(PathBuf, u64)> {
        self.server().map(|server| server.inode_numbers()).unwrap_or_default()
    }

    /// Whether what is known of the image is as it was at a time.
    pub(crate) fn is_unchanged_since(&self, time: i64) -> bool {
        let server = self.server();
        let tree = server.as_ref().and_then(|server| server.host_tree());
        tree.is_some_and(|tree| tree.is_unchanged_since(time))
    }

    /// The mounts that each node makes, so that what is shared twice is one.
    pub(crate) fn binds(&self, files: &Files<'_>) -> Vec<Bind> {
        let server = self.server();
        let tree = server.as_ref().and_then(|server| server.any_host_tree());
        let binds = tree
            .map(|tree| tree.binds(&files.shares(&Folders::of_process().state)))
            .unwrap_or_default();
        let bytes = |path: PathBuf| path.into_os_string().into_vec().into();
        let bind = |dvs_fs::tree::host::Bind { source, target, read_only }| Bind {
            source: bytes(source),
            target: bytes(target),
            read_only,
        };
        binds.into_iter().map(bind).collect()
    }

    /// Shows what else a container has, in the tree of a server that was started for the image alone; the
    /// names that this changes.
    ///
    /// # Errors
    /// As [`FileService::start`].
    pub(crate) fn complete(
        &self,
        files: &Files<'_>,
        folder: &Path,
    ) -> Result<Vec<(InodeId, Vec<u8>)>, Failure> {
        let config = files.config(folder.join("upper"), false);
        let server = self.server();
        let tree = server.as_ref().and_then(|server| server.host_tree());
        let tree = tree.ok_or_else(|| Failure::new("the container's files are gone"))?;
        tree.complete_with(&config, &files.layout(true))
            .map_err(|error| Failure::new(format!("the container's files: {error}")))
    }

    /// The container has one node.
    pub(crate) fn one_client(&self) {
        if let Some(server) = self.server() {
            server.one_client();
        }
    }

    pub(crate) fn server(&self) -> Option<Arc<FileServer>> {
        self.server.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Answers the clients on other nodes.
    pub(crate) fn serve(self: &Arc<Self>, endpoint: &Endpoint) {
        let service = Arc::downgrade(self);
        endpoint.set_handler(move |message| {
            if let Some(service) = service.upgrade()
                && let Some(server) = service.server()
            {
                service.clients.answer(&server, message);
            }
        });
    }

    /// The way of this node's client: no message, no copy.
    pub(crate) fn local(&self) -> Arc<dyn FsTransport> {
        Arc::new(LocalFiles { server: self.server(), shares_image_pages: self.shares_image_pages })
    }

    /// A client's node is gone.
    pub(crate) fn client_gone(&self, client: ClientId) {
        if let Some(server) = self.server() {
            server.client_gone(client);
        }
    }

    /// See [`FileServer::serve_old_clients`].
    pub(crate) fn serve_old_clients(&self) {
        self.server().inspect(|server| server.serve_old_clients());
    }

    /// See [`FileServer::begin_shutdown`].
    pub(crate) fn begin_shutdown(&self) {
        if let Some(server) = self.server() {
            server.begin_shutdown();
        }
    }

    /// Ends the server once its last request is done.
    pub(crate) fn stop(&self) {
        let server = self.server.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(server) = server {
            server.retire();
        }
    }
}

/// The client on the server's node.
///
/// # Errors
/// No thread could be started.
pub(crate) fn connect(
    files: &FileService,
    clients: &Clients,
    id: ClientId,
) -> Result<Arc<Client>, ClientError> {
    // Steps in leased directories are in no journal.
    let options = ClientOptions { leases: !files.is_lasting, ..ClientOptions::default() };
    let client = Client::connect(files.local(), id, options)?;
    // Weak: the client holds the server, which holds its clients.
    let deliver = Arc::downgrade(&client);
    let deliver = move |notice| {
        if let Some(client) = deliver.upgrade() {
            client.deliver(notice);
        }
    };
    clients.local(id, Box::new(deliver));
    Ok(client)
}

/// To the server in the same process.
struct LocalFiles {
    server: Option<Arc<FileServer>>,
    shares_image_pages: bool,
}

impl FsTransport for LocalFiles {
    fn call(&self, request: Request) -> Result<Reply, TransportError> {
        let server = self.server.as_ref().ok_or(TransportError::Gone)?;
        let (sender, receiver) = sync_channel(1);
        server.handle(
            request,
            Box::new(move |reply| {
                // The receiver waits below.
                let _ = sender.send(reply);
            }),
        );
        // Dropped unanswered when the client's session has ended.
        receiver.recv().map_err(|_| TransportError::Gone)
    }

    fn post(&self, request: Request) {
        if let Some(server) = &self.server {
            server.handle(request, Box::new(|_| {}));
        }
    }

    fn host_file(&self, client: ClientId, handle: Handle) -> Option<HostFile> {
        self.server.as_ref()?.host_file(client, handle)
    }

    fn image_binary(&self, client: ClientId, handle: Handle) -> Option<Arc<std::os::fd::OwnedFd>> {
        self.server.as_ref().filter(|_| self.shares_image_pages)?.image_binary(client, handle)
    }
}

pub(super) fn is_volume(state: &Path, share: &ShareOption) -> bool {
    let folders = [dvs_store::volumes::folder(state, ""), state.join("volumes")];
    folders.iter().any(|it| share.host.parent() == Some(it))
}

impl Files<'_> {
    fn shares(&self, state: &std::path::Path) -> Vec<Share> {
        // A tree follows no links. Those on the way to a volume are the user's own.
        let volumes = [dvs_store::volumes::folder(state, ""), state.join("volumes")];
        let Settings { replicated_volumes: replicated, sockets, .. } =
            Settings::of(self.options).unwrap_or_default();
        let real = |path: &PathBuf| {
            if let Some(id) = replicated.get(path) {
                return dvs_store::replicas::root(state, *id);
            }
            let is_volume = volumes.iter().any(|all| path.parent() == Some(all));
            is_volume.then(|| path.canonicalize().ok()).flatten().unwrap_or_else(|| path.clone())
        };
        let share = |share: &ShareOption| Share {
            host: real(&share.host),
            path: share.path.clone(),
            mode: match share.mode {
                ShareMode::ReadWrite => dvs_fs::ShareMode::ReadWrite,
                ShareMode::ReadOnly => dvs_fs::ShareMode::ReadOnly,
                ShareMode::CopyOnWrite => dvs_fs::ShareMode::CopyOnWrite,
            },
        };
        let or_mount_point =
            |named: &ShareOption| match sockets.iter().position(|it| *it == named.path) {
                Some(index) => Share {
                    host: super::bind_mounts::sockets::mount_point(state, index),
                    path: named.path.clone(),
                    mode: dvs_fs::ShareMode::ReadOnly,
                },
                None => share(named),
            };
        self.options.shares.iter().map(or_mount_point).collect()
    }

    /// The caller's tools and repository. Those that the daemon cannot see are skipped, except in a persistent tree,
    /// whose shares must be the same at every start.
    fn implicit_shares(&self, is_persistent: bool) -> Vec<Share> {
        use dvs_fs::ShareMode::{CopyOnWrite, ReadOnly};
        let view = Settings::of(self.options).unwrap_or_default().host_view;
        let folders =
            view.toolchains.into_iter().chain(view.repositories).map(|path| (path, CopyOnWrite));
        let all = folders.chain(view.programs.into_iter().map(|path| (path, ReadOnly)));
        let all = all.filter(|(path, _)| is_persistent || path.exists());
        all.map(|(path, mode)| Share { host: path.clone(), path, mode }).collect()
    }

    /// A tap for each volume that the container can change.
    fn taps(&self, state: &Path, passes_writes: bool) -> Taps {
        let mut taps = Taps::default();
        for (named, real) in self.options.shares.iter().zip(self.shares(state)) {
            if is_volume(state, named) && named.mode == ShareMode::ReadWrite {
                let name = named.host.file_name().unwrap_or_default().to_string_lossy();
                let socket = dvs_store::volumes::backup_socket(state, &name);
                let tap = VolumeTap::new(&real.host, socket, passes_writes);
                taps.0.push((real.host, Arc::new(tap)));
            }
        }
        taps
    }

    /// `passes_writes`: the container's mount may let the kernel write shared files directly.
    fn layout(&self, passes_writes: bool) -> LayoutOptions {
        let settings = Settings::of(self.options).unwrap_or_default();
        let state = Folders::of_process().state;
        let all_volumes = dvs_store::volumes::folder(&state, "");
        let volumes =
            self.options.shares.iter().filter(|it| it.host.parent() == Some(&all_volumes));
        let mut layout = LayoutOptions::default();
        layout.read_only = settings.read_only;
        layout.stored_owners = settings.subordinate_ids || settings.needs_fence();
        layout.hosts = settings.extra_hosts;
        layout.directories = settings.directories;
        layout.directories.extend(settings.sandbox.tmpfs.into_iter().map(|tmpfs| tmpfs.path));
        layout.links = settings.host_view.links;
        layout.toolchains = settings.host_view.toolchains;
        layout.volumes = volumes.map(|share| share.path.clone()).collect();
        layout.taps = self.taps(&state, passes_writes);
        layout
    }

    /// The tree over this upper folder.
    pub fn config(&self, upper: PathBuf, kept: bool) -> TreeConfig {
        let Files { options, single, hostname } = *self;
        let (host_uid, host_gid) = process::effective_ids();
        let ids = if host_uid == 0 {
            IdMap::Identity
        } else {
            IdMap::Single { host_uid, host_gid, uid: single.0, gid: single.1 }
        };
        let folders = Folders::of_process();
        let runners =
            crate::guest::runner_shares(options, &Settings::of(options).unwrap_or_default());
        TreeConfig {
            image: options.image.folder().map_or(Image::Host, |path| Image::Directory(path.into())),
            layers: options.image.layers().to_vec(),
            upper,
            kept,
            shares: [self.shares(&folders.state), self.implicit_shares(kept), runners].concat(),
            ids,
            hidden: vec![folders.run, folders.state],
            hostname: hostname.to_owned(),
            name_server: (options.network == NetworkOption::Dc).then_some(NAME_SERVER),
        }
    }
}

/// Gives pipes to the program's user, as OCI runtimes do: a program that opens `/dev/stdout` anew
/// needs the right to, and the pipe of another user would refuse it.
///
/// # Errors
/// When there are not three.
pub(crate) fn fit_standard(
    descriptors: Vec<OwnedFd>,
    owner: (u32, u32),
) -> Result<Vec<OwnedFd>, Failure> {
    if descriptors.len() != crate::program::STANDARD {
        return Err(Failure::new("the command did not pass three standard descriptors"));
    }
    for fd in &descriptors {
        let fifo = fd.try_clone().map(File::from).and_then(|file| file.metadata());
        if fifo.is_ok_and(|metadata| metadata.file_type().is_fifo())
            && let Err(error) = pipe::change_owner(fd, owner.0, owner.1)
        {
            // An ordinary user's pipe is its own already.
            log::debug!("giving a pipe to {owner:?}: {error}");
        }
    }
    Ok(descriptors)
}

/// A terminal of the container: our end, and the program's three descriptors.
///
/// # Errors
/// When it cannot be made.
pub(crate) fn open_terminal(
    multiplexer: &Path,
    size: WindowSize,
    owner: (u32, u32),
) -> Result<(OwnedFd, Vec<OwnedFd>), Failure> {
    let failed = |error: dvs_sys::error::SysError| Failure::new(format!("a terminal: {error}"));
    let (master, slave) = terminal::open_pair(multiplexer).map_err(failed)?;
    // One that was opened by its master shows `O_CLOEXEC` in `/proc` for ever: placed programs would not inherit it.
    let slave = pipe::reopen(slave, libc::O_RDWR).map_err(failed)?;
    let size = terminal::WindowSize { rows: size.rows, columns: size.columns, width: 0, height: 0 };
    terminal::set_window_size(master.as_fd(), size).map_err(failed)?;
    if let Err(error) = pipe::change_owner(&slave, owner.0, owner.1) {
        log::debug!("giving the terminal to {owner:?}: {error}");
    }
    let copies: Result<Vec<OwnedFd>, std::io::Error> =
        (0..crate::program::STANDARD).map(|_| slave.try_clone()).collect();
    let copies = copies.map_err(|error| Failure::new(format!("a terminal: {}", reason(&error))))?;
    Ok((master, copies))
}
