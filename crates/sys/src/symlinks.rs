//! Resolves the symbolic links of a path in any file tree.

use std::path::{Component, Path, PathBuf};

/// Most links in one path, as in the kernel.
const MAX_LINKS: usize = 40;

/// Returns the absolute path without links, `.` and `..`, or `None` for a loop. The result need not exist.
///
/// `read_link` gets absolute paths whose parents contain no links, and returns the target if the path is a link.
pub fn resolve(
    path: &Path,
    mut read_link: impl FnMut(&Path) -> Option<PathBuf>,
) -> Option<PathBuf> {
    let (mut resolved, mut rest) = (PathBuf::from("/"), path.to_owned());
    'links: for _ in 0..=MAX_LINKS {
        let mut components = rest.components();
        while let Some(component) = components.next() {
            match component {
                Component::RootDir => resolved.push("/"),
                Component::ParentDir => drop(resolved.pop()),
                Component::CurDir | Component::Prefix(_) => {}
                Component::Normal(name) => {
                    resolved.push(name);
                    if let Some(target) = read_link(&resolved) {
                        resolved.pop();
                        rest = target.join(components.as_path());
                        continue 'links;
                    }
                }
            }
        }
        return Some(resolved);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_stay_inside_the_tree() {
        let links = [("/var/run", "/run"), ("/run/up", "../../../etc"), ("/loop", "loop")];
        let read =
            |path: &Path| links.iter().find(|it| path == Path::new(it.0)).map(|it| it.1.into());
        assert_eq!(resolve(Path::new("/var/run/up/./passwd"), read), Some("/etc/passwd".into()));
        assert_eq!(resolve(Path::new("/var/run/../x"), read), Some("/x".into()));
        assert_eq!(resolve(Path::new("/loop/x"), read), None);
    }
}
