//! The modes of `--chmod` and of mounts.

use crate::error::{Result, fail};

pub(super) fn octal(word: &str) -> Result<u32> {
    let mode = u32::from_str_radix(word, 8).ok().filter(|mode| *mode <= 0o7777);
    mode.map_or_else(
        || fail(format!("the mode {word} is not supported; write it in octal, such as 755")),
        Ok,
    )
}

/// Applies an octal mode, or a symbolic one such as `u=rwX,go-w`. No umask applies.
pub(super) fn change(word: &str, mode: u32, is_directory: bool) -> Result<u32> {
    if word.starts_with(|it: char| it.is_ascii_digit()) {
        return octal(word);
    }
    let changed = word.split(',').try_fold(mode, |mode, clause| apply(clause, mode, is_directory));
    changed.map_or_else(
        || fail(format!("the mode {word:.40} is malformed; write one such as 755 or u=rwX,go=rX")),
        Ok,
    )
}

fn apply(clause: &str, mut mode: u32, is_directory: bool) -> Option<u32> {
    const OPERATORS: [char; 3] = ['+', '-', '='];
    let (who, actions) = clause.split_at(clause.find(OPERATORS)?);
    let mut mask = if who.is_empty() { 0o7777 } else { 0 };
    for class in who.chars() {
        mask |= [0o4700, 0o2070, 0o1007, 0o7777]["ugoa".find(class)?];
    }
    for (operator, letters) in actions.matches(OPERATORS).zip(actions.split(OPERATORS).skip(1)) {
        let mut bits = 0;
        for letter in letters.chars() {
            bits |= match letter {
                'X' if is_directory || mode & 0o111 != 0 => 0o111,
                'u' => (mode >> 6 & 7) * 0o111,
                'g' => (mode >> 3 & 7) * 0o111,
                'o' => (mode & 7) * 0o111,
                _ => [0o444, 0o222, 0o111, 0, 0o6000, 0o1000]["rwxXst".find(letter)?],
            };
        }
        mode = match operator {
            "+" => mode | bits & mask,
            "-" => mode & !(bits & mask),
            _ => mode & !mask | bits & mask,
        };
    }
    Some(mode)
}
