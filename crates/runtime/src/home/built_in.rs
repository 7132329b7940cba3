//! Runs `dvs internal tool` in a container whose image may have no loader and no libraries.
//!
//! The binary, its loader and its libraries are passed as descriptors. They are sealed copies in memory, so a guest that
//! opens them through `/proc` reaches no file of the host.

use dvs_api::protocol::Text;
use dvs_container::binary::loaded_length;
use dvs_container::launch::{DescriptorSource, DescriptorSpec, LaunchSpec};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;

/// Changes a launch so that it runs the built-in tool that `arguments` name.
pub(super) fn substitute(
    spec: &mut LaunchSpec,
    descriptors: &mut Vec<OwnedFd>,
    arguments: &[Text],
) -> io::Result<()> {
    let mut pass = |path: &str| {
        let file = File::open(path)?;
        let length = loaded_length(&file)?;
        let index = u16::try_from(descriptors.len()).map_err(io::Error::other)?;
        descriptors.push(dvs_sys::descriptor::sealed_copy(c"dvs-tool", file.take(length))?);
        let source = DescriptorSource::Passed(index);
        spec.descriptors.push(DescriptorSpec { number: index.into(), source });
        io::Result::Ok(format!("/proc/self/fd/{index}"))
    };
    let (mut words, mut preloaded) = (vec![pass("/proc/self/exe")?], Vec::new());
    let maps = std::fs::read("/proc/self/maps")?;
    for library in libraries(&String::from_utf8_lossy(&maps)) {
        if file_name(library).starts_with("ld-") {
            words.insert(0, pass(library)?);
        } else {
            preloaded.push(pass(library)?);
        }
    }
    spec.path = words.first().map_or("", String::as_str).into();
    spec.search_path = false;
    words.extend(["internal", "tool", "--"].map(String::from));
    let arguments = arguments.iter().map(|it| it.0.as_slice());
    spec.arguments = words.iter().map(String::as_bytes).chain(arguments).collect();
    // The loader searches for no library that is loaded already.
    spec.environment = [format!("LD_PRELOAD={}", preloaded.join(":"))].iter().collect();
    Ok(())
}

/// The shared objects in a listing of mappings. After an upgrade of the host, the paths lead to their new versions.
fn libraries(maps: &str) -> BTreeSet<&str> {
    let executable = maps.lines().filter(|line| line.contains(" r-xp "));
    let paths = executable.filter_map(|line| line.get(line.find('/')?..));
    let paths = paths.map(|path| path.trim_end_matches(" (deleted)"));
    paths.filter(|path| file_name(path).split('.').skip(1).any(|part| part == "so")).collect()
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}
