//! Detects Ubuntu's restriction of user namespaces: a program without a profile gets no capabilities in one.

use std::path::Path;

/// Why this process cannot use user namespaces, and the remedy.
#[must_use]
pub fn obstacle() -> Option<String> {
    let read = |path| crate::text::read(path).unwrap_or_default();
    let is_restricted = crate::process::effective_ids().0 != 0
        && read("/proc/sys/kernel/apparmor_restrict_unprivileged_userns").trim() == "1"
        && read("/proc/self/attr/current").trim() == "unconfined";
    is_restricted
        .then(|| remedy(&std::env::current_exe().unwrap_or_else(|_| "/usr/bin/dvs".into())))
}

fn remedy(program: &Path) -> String {
    // The name of a copy that `--hosts` has cached changes with each version.
    let is_cached = program.parent().is_some_and(|folder| folder.ends_with("dvs"))
        && program.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"dvs-"));
    let pattern = if is_cached { program.with_file_name("dvs-*") } else { program.into() };
    let name = if is_cached { "dvs-cache" } else { "dvs-local" };
    format!(
        "AppArmor restricts user namespaces. Install the dvs package of this version, or as root exempt this copy: echo 'abi <abi/4.0>, profile {name} {pattern:?} flags=(unconfined) {{ userns, }}' >/etc/apparmor.d/{name} && apparmor_parser -r /etc/apparmor.d/{name}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_covers_the_running_program_and_later_cached_copies() {
        assert!(remedy("/opt/dvs/dvs".as_ref()).contains(r#"dvs-local "/opt/dvs/dvs" flags"#));
        let cached = remedy("/home/me/.cache/dvs/dvs-0a1b".as_ref());
        assert!(
            cached.contains(r#""/home/me/.cache/dvs/dvs-*""#) && cached.contains("apparmor_parser")
        );
    }
}
