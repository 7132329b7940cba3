//! The instruction sets of a CPU, and whether a running process can move from one CPU to another.

/// Prefixes of the flags in `/proc/cpuinfo` for instructions that programs select at start.
const INSTRUCTION_SETS: &str = "abm adx aes amx avx bmi clflushopt clwb cx16 f16c fma fsgsbase gfni movbe movdir mpx \
    ospke pclmul popcnt rdpid rdrand rdseed rdtscp sha ss vaes vpclmul xsave";
/// No program can have chosen these: the first two are the kernel's, and Linux has dropped the third.
const UNUSABLE: [&str; 3] = ["xsaves", "xsaveerptr", "mpx"];

/// The instruction sets of this host. In tests, `DVS_WITHOUT` can name one to leave out.
#[must_use]
pub fn own() -> Vec<String> {
    let mut features = parse(&std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default());
    features.retain(|it| !crate::features::is_left_out(it));
    features
}

/// What a process of this host may use. The first release compares every entry, and does not list `mpx`.
#[must_use]
pub fn needed() -> Vec<String> {
    own().into_iter().filter(|it| it != "mpx").collect()
}

fn parse(cpuinfo: &str) -> Vec<String> {
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags")).unwrap_or_default();
    // `ss` and `ssbd` are no instruction sets, unlike `sse` and `ssse3`.
    let matters = |flag: &&str| {
        INSTRUCTION_SETS.split(' ').any(|it| flag.starts_with(it)) && !["ss", "ssbd"].contains(flag)
    };
    flags.split_whitespace().filter(matters).map(str::to_owned).collect()
}

/// Why a process cannot move between CPUs with these features. An empty `source` needs nothing.
#[must_use]
pub fn obstacle(source: &[String], destination: &[String]) -> Option<String> {
    let absent = source.iter().filter(|it| !destination.contains(it)).map(String::as_str);
    let missing = Vec::from_iter(absent.filter(|it| !UNUSABLE.contains(it)));
    if !missing.is_empty() {
        return Some(format!(
            "the destination's CPU lacks {}, which the process may use",
            missing.join(", ")
        ));
    }
    // Without XSAVEC, glibc's lazy binding stores all registers of the CPU in a buffer that it has sized at start.
    let has = |list: &[String], name| list.iter().any(|it| it == name);
    let is_new = |name| has(destination, name) && !has(source, name);
    (has(source, "xsave") && is_new("xsavec") && (is_new("avx512f") || is_new("mpx")))
        .then(|| "the destination's CPU has more registers than glibc has reserved room for on the source's".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_instruction_sets_refuse_a_move() {
        let old = parse("model : 1\nflags\t: fpu sse2 ssse3 avx hypervisor\n");
        let new = parse("flags\t: fpu ss ssbd xsaves mpx sse2 ssse3 avx avx512f sha_ni ibrs\n");
        assert_eq!((obstacle(&old, &new), obstacle(&[], &old)), (None, None));
        assert_eq!(
            obstacle(&new, &old).unwrap(),
            "the destination's CPU lacks avx512f, sha_ni, which the process may use"
        );
    }

    #[test]
    fn more_registers_are_refused_only_for_a_source_without_xsavec() {
        let [haswell, zen2, zen4] =
            ["", "xsavec", "xsavec avx512f"].map(|it| parse(&format!("flags: xsave {it}")));
        assert_eq!((obstacle(&haswell, &zen2), obstacle(&zen2, &zen4)), (None, None));
        assert!(obstacle(&haswell, &zen4).unwrap().contains("more registers"));
    }
}
