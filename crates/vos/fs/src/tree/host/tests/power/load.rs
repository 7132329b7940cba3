//! A seeded load on a kept tree and, step by step, on the tree in memory, whose states are what programs have seen.

use super::history::{History, Object, SECTOR, State};
use crate::config::TreeConfig;
use crate::messages::{AttributeChanges, InodeId};
use crate::test_random::Random;
use crate::tree::host::HostTree;
use crate::tree::host::tests::checksums::scan;
use crate::tree::host::tests::*;
use crate::tree::memory::MemoryTree;
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

/// The directory in which all happens.
pub(super) const TOP: &str = "w";
const DIRECTORIES: [&str; 4] = [TOP, "w/a", "w/a/b", "w/c"];
const FILES: [&str; 6] = ["w/a/a", "w/a/b/c", "w/a/d", "w/b", "w/c/a", "w/d"];
/// Steps of a load, and most files that it has open.
const STEPS: usize = 60;
const MAX_OPEN: usize = 3;

/// A tree's objects below [`TOP`], and the number of that.
pub(super) fn view(tree: &dyn Tree) -> (u64, State) {
    let (top, mut state) = (at(tree, TOP).unwrap().attributes.inode, State::new());
    add(tree, top, &mut state);
    (top.number, state)
}

fn add(tree: &dyn Tree, inode: InodeId, state: &mut State) {
    let attributes = tree.attributes(inode).unwrap().attributes;
    let (mode, owner) = (attributes.mode, (attributes.uid, attributes.gid));
    let mut object = Object { mode, owner, ..Object::default() };
    let names = tree.list_xattrs(inode).unwrap();
    object.read_xattrs(&names, |name| tree.get_xattr(inode, name).unwrap());
    if object.kind() == libc::S_IFLNK {
        object.content = tree.read_link(inode).unwrap();
    } else {
        let file = tree.open(&CALLER, inode, libc::O_RDONLY as u32).unwrap().file;
        if object.kind() == libc::S_IFREG {
            object.content = read_open(tree, file).expect("no damage");
        } else {
            let entries = tree.read_directory(file, 0, 1 << 16).unwrap().into_iter();
            for entry in entries.filter(|entry| !entry.name.starts_with(b".")) {
                let found = tree.lookup(inode, &entry.name).unwrap().found;
                let child = found.expect("what is listed is there").attributes.inode;
                add(tree, child, state);
                object.entries.insert(entry.name, child.number);
            }
        }
        tree.close(file);
    }
    state.insert(inode.number, object);
}

/// The number of what each path means.
pub(super) fn paths(top: u64, state: &State) -> BTreeMap<String, u64> {
    let (mut paths, mut pending) = (BTreeMap::new(), vec![(TOP.to_owned(), top)]);
    while let Some((path, number)) = pending.pop() {
        for (name, child) in &state[&number].entries {
            pending.push((format!("{path}/{}", String::from_utf8_lossy(name)), *child));
        }
        paths.insert(path, number);
    }
    paths
}

/// Makes the image, and a model with the same.
pub(super) fn furnish(folder: &Folder) -> MemoryTree {
    let model = MemoryTree::default();
    let set_mode = |path, mode| std::fs::set_permissions(path, PermissionsExt::from_mode(mode));
    for path in DIRECTORIES {
        set_mode(folder.folder(&format!("image/{path}")), 0o755).unwrap();
        make_directory(&model, path).unwrap();
    }
    for path in FILES {
        let content = path.repeat(3 * SECTOR / path.len());
        set_mode(folder.file(&format!("image/{path}"), &content), 0o644).unwrap();
        write(&model, path, &content).unwrap();
    }
    model
}

/// What a program does. Open files are named by their place in the list.
#[derive(Debug, Clone)]
pub(super) enum Step {
    Open {
        path: String,
        flags: i32,
    },
    Close(usize),
    Write {
        file: usize,
        offset: Option<u64>,
        byte: u8,
        length: usize,
    },
    Punch {
        file: usize,
        offset: u64,
    },
    Copy {
        from: usize,
        to: usize,
        offset: u64,
    },
    Sync {
        file: usize,
        data_only: bool,
    },
    SyncPath(String),
    Change(String, Box<AttributeChanges>),
    SetXattr(String, u8),
    MakeDirectory(String),
    MakeSymbolicLink(String),
    Link(String, String),
    Unlink(String),
    RemoveDirectory(String),
    Rename(String, String, u32),
    /// All files get checksums.
    Scan,
    /// Another server takes over, and finds no file open.
    Restart,
}

struct Open {
    file: FileToken,
    inode: InodeId,
    flags: i32,
}

impl Step {
    /// Does it; the object that it has synced, and whether its data only.
    fn apply(&self, tree: &dyn Tree, open: &mut Vec<Open>) -> Result<Option<(u64, bool)>, i32> {
        let inode = |path| at(tree, path).map(|found| found.attributes.inode);
        match self {
            Step::Open { path, flags } => {
                let (parent, name) = above(tree, path)?;
                let opened = tree.create(&CALLER, parent, name, 0o640, *flags as u32)?;
                let inode = opened.found.attributes.inode;
                open.push(Open { file: opened.file, inode, flags: *flags });
            }
            Step::Close(file) => tree.close(open.remove(*file).file),
            Step::Write { file, offset, byte, length } => {
                let Open { file, inode, flags } = open[*file];
                tree.write(&CALLER, file, *offset, false, &vec![*byte; *length])?;
                let flags = flags & libc::O_SYNC;
                return Ok((flags != 0).then_some((inode.number, flags == libc::O_DSYNC)));
            }
            Step::Punch { file, offset } => {
                let mode = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32;
                tree.allocate(&CALLER, open[*file].file, *offset, SECTOR as u64, mode)?;
            }
            Step::Copy { from, to, offset } => {
                let (from, to) = ((open[*from].file, 0), (open[*to].file, *offset));
                tree.copy_range(&CALLER, from, to, SECTOR as u64)?;
            }
            Step::Sync { file, data_only } => {
                tree.sync(open[*file].file, *data_only)?;
                return Ok(Some((open[*file].inode.number, *data_only)));
            }
            Step::SyncPath(path) => {
                let inode = inode(path)?;
                let file = tree.open(&CALLER, inode, libc::O_RDONLY as u32)?.file;
                tree.sync(file, false).unwrap();
                tree.close(file);
                return Ok(Some((inode.number, false)));
            }
            Step::Change(path, changes) => {
                tree.set_attributes(&CALLER, inode(path)?, None, changes)?;
            }
            Step::SetXattr(path, byte) => tree.set_xattr(inode(path)?, b"user.x", &[*byte], 0)?,
            Step::MakeDirectory(path) => _ = make_directory(tree, path)?,
            Step::MakeSymbolicLink(path) => {
                let (parent, name) = above(tree, path)?;
                tree.make(&CALLER, parent, name, Make::Link(b"some/where"))?;
            }
            Step::Link(path, new) => {
                let (parent, name) = above(tree, new)?;
                tree.link(&CALLER, inode(path)?, parent, name)?;
            }
            Step::Unlink(path) => unlink(tree, path)?,
            Step::RemoveDirectory(path) => remove_directory(tree, path)?,
            Step::Rename(from, to, flags) => rename(tree, from, to, *flags)?,
            Step::Scan => {}
            Step::Restart => open.drain(..).for_each(|open| tree.close(open.file)),
        }
        Ok(None)
    }

    /// One that is likely to succeed, and that writes `byte`.
    fn choose(random: &mut Random, (top, state): (u64, &State), open: &[Open], byte: u8) -> Step {
        let paths = paths(top, state);
        let mut any = |wanted: &dyn Fn(&str, u32) -> bool| {
            let all = paths.iter().filter(|(path, number)| wanted(path, state[*number].kind()));
            let all: Vec<&String> = all.map(|(path, _)| path).collect();
            let chosen = all.get(random.below(all.len().max(1) as u64) as usize);
            chosen.map_or_else(|| format!("{TOP}/none"), |path| (*path).clone())
        };
        let old = any(&|path, _| path != TOP);
        let regular = any(&|_, kind| kind == libc::S_IFREG);
        // Links have no mode, and an ordinary user's lose their owners.
        let plain = any(&|_, kind| kind != libc::S_IFLNK);
        let directory = any(&|_, kind| kind == libc::S_IFDIR);
        let new = format!("{directory}/{}", ["a", "b", "c", "d"][random.below(4) as usize]);
        let [file, from] = [(); 2].map(|()| random.below(open.len().max(1) as u64) as usize);
        let offset = random.below(3 * SECTOR as u64);
        let length = 1 + random.below(2 * SECTOR as u64) as usize;
        let none = AttributeChanges::default();
        let change = |path, changes| Step::Change(path, Box::new(changes));
        match random.below(50) {
            0..=7 if open.len() == MAX_OPEN => Step::Close(file),
            what if what <= 7 || what <= 25 && open.is_empty() => {
                let flags = [0, 0, 0, libc::O_TRUNC, libc::O_DSYNC, libc::O_SYNC];
                let flags = libc::O_RDWR | libc::O_CREAT | flags[random.below(6) as usize];
                Step::Open { path: if random.percent(60) { regular } else { new }, flags }
            }
            8..=16 => Step::Write { file, offset: Some(offset / 2), byte, length },
            17 | 18 => Step::Write { file, offset: None, byte, length },
            19 => Step::Punch { file, offset },
            20 if open[from].inode != open[file].inode => Step::Copy { from, to: file, offset },
            20..=25 => Step::Sync { file, data_only: random.percent(60) },
            26 | 27 => Step::SyncPath(plain),
            28 => change(regular, AttributeChanges { size: Some(offset), ..none }),
            29 | 30 => {
                change(plain, AttributeChanges { mode: Some(random.below(0o1000) as u32), ..none })
            }
            31 => change(plain, AttributeChanges { uid: Some(random.below(2) as u32), ..none }),
            32 => Step::SetXattr(plain, byte),
            33 | 34 => Step::MakeDirectory(new),
            35 => Step::MakeSymbolicLink(new),
            36 => Step::Link(regular, new),
            37..=39 => Step::Unlink(old),
            40 if directory != TOP => Step::RemoveDirectory(directory),
            40..=44 => Step::Rename(old, new, 0),
            45 => Step::Rename(old, new, libc::RENAME_EXCHANGE),
            46..=48 => Step::Scan,
            _ => Step::Restart,
        }
    }
}

/// What programs have done, and seen before the first step and after each.
pub(super) struct Load {
    pub(super) top: u64,
    pub(super) steps: Vec<Step>,
    pub(super) seen: History,
}

/// Begins a tree and works in it; counts the steps that are over.
pub(super) fn run(
    config: &TreeConfig,
    model: &MemoryTree,
    random: &mut Random,
    done: &AtomicUsize,
) -> Load {
    let (top, first) = view(model);
    let mut load = Load { top, steps: Vec::new(), seen: History::default() };
    load.seen.states.push(first);
    let mut tree = HostTree::open(config).unwrap();
    let (mut open, mut open_in_model) = (Vec::new(), Vec::new());
    for number in 0..STEPS {
        let step = Step::choose(random, (top, &load.seen.states[number]), &open, number as u8 + 1);
        let result = step.apply(model, &mut open_in_model);
        assert_eq!(step.apply(&tree, &mut open).is_ok(), result.is_ok(), "{step:?}");
        match step {
            Step::Scan => scan(&tree),
            Step::Restart => {
                drop(tree);
                tree = HostTree::open(config).unwrap();
            }
            _ => {}
        }
        if let Ok(Some((object, data_only))) = result {
            load.seen.sync_by_next(object, data_only);
        }
        let (_, mut state) = view(model);
        // A file without a name can get it back.
        open_in_model.iter().for_each(|open| add(model, open.inode, &mut state));
        load.seen.states.push(state);
        load.steps.push(step);
        done.fetch_add(1, SeqCst);
    }
    load
}
