//! The patterns of `${NAME#PATTERN}`, `${NAME%PATTERN}` and `${NAME/PATTERN/TEXT}`.
//!
//! Only `*` and `?` are wildcards. Matching does not backtrack, so its time is bounded by the lengths.

use crate::error::{Result, fail};

/// Most bytes of a value and a pattern together.
const MAX_LENGTH: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    Literal(char),
    One,
    Any,
}

/// A pattern and the value that it is applied to.
pub(super) struct Matcher {
    tokens: Vec<Token>,
    value: Vec<char>,
}

impl Matcher {
    pub(super) fn new(pattern: &str, value: &str) -> Result<Matcher> {
        if value.len() + pattern.len() > MAX_LENGTH {
            return fail(format!("#, % and / work on at most {MAX_LENGTH} bytes"));
        }
        let mut input = pattern.chars();
        let tokens = std::iter::from_fn(|| {
            Some(match input.next()? {
                '*' => Token::Any,
                '?' => Token::One,
                '\\' => Token::Literal(input.next().unwrap_or('\\')),
                other => Token::Literal(other),
            })
        });
        Ok(Matcher { tokens: tokens.collect(), value: value.chars().collect() })
    }

    pub(super) fn remove_prefix(&self, is_longest: bool) -> String {
        let ends = self.ends(0);
        let end = if is_longest { ends.last() } else { ends.first() };
        String::from_iter(&self.value[end.copied().unwrap_or(0)..])
    }

    pub(super) fn remove_suffix(mut self, is_longest: bool) -> String {
        self.tokens.reverse();
        self.value.reverse();
        self.remove_prefix(is_longest).chars().rev().collect()
    }

    /// Replaces the first longest match, or all of them.
    pub(super) fn replace(&self, text: &str, is_repeated: bool) -> Result<String> {
        let (mut out, mut at, mut last_end) = (String::new(), 0, None);
        while at <= self.value.len() {
            let is_wanted = is_repeated || last_end.is_none();
            let end = is_wanted.then(|| self.ends(at).pop()).flatten();
            // An empty match right after another match does not count.
            if end.is_some() && end != last_end {
                out += text;
                super::words::check_length(out.len())?;
                last_end = end;
            }
            match end.filter(|end| *end > at) {
                Some(end) => at = end,
                None => {
                    out.extend(self.value.get(at));
                    at += 1;
                }
            }
        }
        Ok(out)
    }

    /// Where the matches that begin at `start` end, in ascending order.
    fn ends(&self, start: usize) -> Vec<usize> {
        let mut ends = vec![start];
        for token in &self.tokens {
            let Some(&first) = ends.first() else { break };
            if *token == Token::Any {
                ends = (first..=self.value.len()).collect();
                continue;
            }
            ends.retain(|at| {
                self.value
                    .get(*at)
                    .is_some_and(|it| [Token::One, Token::Literal(*it)].contains(token))
            });
            ends.iter_mut().for_each(|at| *at += 1);
        }
        ends
    }
}
