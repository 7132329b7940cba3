//! Recognizes credential files in a toolchain, such as `~/.cargo/credentials.toml`.
//!
//! The check runs at each lookup, so it also covers files that the host writes while the container runs.

use dvs_sys::hostfile;
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::Read;
use std::os::fd::BorrowedFd;

/// Hidden at any depth.
const SECRET_NAMES: &str =
    ".netrc _netrc .git-credentials .pypirc .pgpass .ssh .gnupg .aws .azure .kube .docker";
/// Directories of installed packages. Below them, `credentials.json` is source code or test data.
const PACKAGE_FOLDERS: &str = "lib lib64 libexec include share src pkg pkgs registry checkouts node_modules site-packages dist-packages conda-meta gems caches";
/// Outside packages, a name with one of these words is hidden unless the file is code.
const SECRET_WORDS: &str = "credential credentials token tokens secret secrets auth password passwords rsa ecdsa ed25519 key p12 pfx";
const CODE_EXTENSIONS: &str = "py pyc js mjs cjs ts rb pl pm go rs h so jar sh";
/// Outside packages, a name with one of these words is hidden if the file contains a secret.
const CONFIG_WORDS: &str =
    "config conf settings properties npmrc yarnrc condarc mambarc gemrc toml ini";
/// Configuration keys that end like this hold secrets.
const SECRET_KEYS: &str =
    "token password passwd secret _auth authident apikey api_key api-key secret-key";
/// Larger configuration files are hidden unread.
const MAX_CONFIG: u64 = 1 << 20;

fn lists(list: &str, word: &str) -> bool {
    list.split(' ').any(|item| item == word)
}

/// Whether to hide `name` in a directory, which is given by its path in the toolchain and a descriptor.
pub(super) fn is_credential(
    (path, directory): (&CStr, BorrowedFd<'_>),
    name: &[u8],
    mode: u32,
) -> bool {
    let (path, text) = (path.to_string_lossy(), String::from_utf8_lossy(name).to_lowercase());
    let is_file = mode & libc::S_IFMT == libc::S_IFREG;
    let has_secret = || is_file && read(directory, name).is_none_or(|text| contains_secret(&text));
    if lists(SECRET_NAMES, &text) {
        return true;
    }
    if path.split('/').any(|folder| lists(PACKAGE_FOLDERS, folder)) {
        return (text.ends_with("npmrc") || text == "config" && path.ends_with(".git"))
            && has_secret();
    }
    let is_executable = mode & 0o111 != 0;
    let is_code = text.rsplit_once('.').is_some_and(|(_, end)| lists(CODE_EXTENSIONS, end));
    if !is_file || is_executable && (is_code || !text.contains('.')) {
        return mode & libc::S_IFMT == libc::S_IFDIR
            && lists("credentials secrets tokens", text.trim_start_matches('.'));
    }
    let has_word = |list| {
        !is_code && text.split(|it: char| !it.is_alphanumeric()).any(|word| lists(list, word))
    };
    if has_word(SECRET_WORDS) || text == ".env" || text.starts_with(".env.") {
        return true;
    }
    if has_word(CONFIG_WORDS) {
        return has_secret();
    }
    // Under umask 077 all files are private, and so are their directories.
    !is_executable
        && mode & 0o044 == 0
        && !hostfile::status(directory).is_ok_and(|it| it.mode & 0o044 == 0)
}

fn read(directory: BorrowedFd<'_>, name: &[u8]) -> Option<String> {
    let file = hostfile::open_beneath(
        directory,
        &CString::new(name).ok()?,
        libc::O_RDONLY | libc::O_NONBLOCK,
    );
    let mut bytes = Vec::new();
    let length = File::from(file.ok()?).take(MAX_CONFIG).read_to_end(&mut bytes).ok()?;
    ((length as u64) < MAX_CONFIG).then(|| String::from_utf8_lossy(&bytes).to_lowercase())
}

/// Whether lower-case configuration text assigns to a secret key, or has a login or conda token in a URL.
fn contains_secret(text: &str) -> bool {
    let assigns = |key| {
        text.split(key).skip(1).any(|rest| {
            rest.trim_start_matches(['"', '\'', ' ', '\t']).starts_with(['=', ':', '>'])
        })
    };
    let has_login = |rest: &str| {
        let url = rest.split_whitespace().next().unwrap_or_default();
        let (host, path) = url.split_once('/').unwrap_or((url, ""));
        host.contains('@') && !host.starts_with("git@") || path.starts_with("t/")
    };
    SECRET_KEYS.split(' ').any(assigns) || text.split("://").skip(1).any(has_login)
}
