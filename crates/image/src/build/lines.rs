//! Splits a Dockerfile into logical lines with their here-documents.

use super::words;
use crate::error::{Result, fail};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HereDocument {
    /// The word that introduces it, such as `<<-"EOF"`.
    pub(super) marker: String,
    pub(super) name: String,
    pub(super) body: String,
}

impl HereDocument {
    pub(super) fn expands(&self) -> bool {
        !self.marker.contains(['"', '\''])
    }

    /// The body and the closing line, as a shell reads them.
    pub(super) fn written(&self) -> String {
        format!("\n{}{}", self.body, self.name)
    }
}

/// One instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Line {
    /// Where it begins, from 1.
    pub(super) number: usize,
    pub(super) text: String,
    pub(super) documents: Vec<HereDocument>,
}

/// The escape character, which a parser directive can change. The first other line ends the directives.
pub(super) fn escape_of(text: &str) -> Result<char> {
    let directives = text.lines().map_while(|line| {
        let (name, value) = line.trim().strip_prefix('#')?.split_once('=')?;
        let name = ["syntax", "escape", "check"]
            .into_iter()
            .find(|it| it.eq_ignore_ascii_case(name.trim()))?;
        (!value.is_empty()).then_some((name, value.trim()))
    });
    let (mut escape, mut seen) = ('\\', Vec::new());
    for ((name, value), number) in directives.zip(1..) {
        match (name, value) {
            _ if seen.contains(&name) => {
                return fail(format!("line {number}: the directive {name} is given twice"));
            }
            ("escape", "`") => escape = '`',
            ("escape", other) if other != "\\" => {
                return fail(format!("line {number}: the escape character is \\ or `"));
            }
            _ => {}
        }
        seen.push(name);
    }
    Ok(escape)
}

pub(super) fn split(text: &str, escape: char) -> Result<Vec<Line>> {
    let mut physical = text.lines().zip(1..);
    let has_content =
        |(line, _): &(&str, usize)| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    let mut lines = Vec::new();
    while let Some((mut part, number)) = physical.find(has_content) {
        let mut text = String::new();
        while let Some(continued) =
            part.trim_end().strip_suffix(escape).filter(|it| !it.ends_with(escape))
        {
            text += continued;
            part = physical.find(has_content).map_or("", |(line, _)| line);
        }
        let text = (text + part).trim().to_owned();
        let mut documents = Vec::new();
        for (marker, name, strips_tabs) in markers(&text) {
            let mut body = String::new();
            loop {
                let Some((line, _)) = physical.next() else {
                    return fail(format!(
                        "line {number}: the here-document is not closed; end it with a line {name}"
                    ));
                };
                let line = if strips_tabs { line.trim_start_matches('\t') } else { line };
                if line == name {
                    break;
                }
                body.extend([line, "\n"]);
            }
            documents.push(HereDocument { marker: marker.to_owned(), name, body });
        }
        lines.push(Line { number, text, documents });
    }
    Ok(lines)
}

/// The words of an instruction that begin here-documents, their names, and whether they strip tabs.
fn markers(text: &str) -> Vec<(&str, String, bool)> {
    let words = words::split(text, '\\');
    let keyword = words.iter().map(|it| it.to_ascii_uppercase()).find(|it| it != "ONBUILD");
    if !matches!(keyword.as_deref(), Some("RUN" | "COPY" | "ADD")) {
        return Vec::new();
    }
    let found = words.iter().enumerate().filter_map(|(index, word)| {
        let rest = word.trim_start_matches(|it: char| it.is_ascii_digit()).strip_prefix("<<")?;
        let name = match rest.strip_prefix('-').unwrap_or(rest) {
            "" if keyword.as_deref() == Some("RUN") && !text.contains("((") => {
                words.get(index + 1)?
            }
            name => name,
        };
        let name = name.replace(['"', '\'', '\\'], "");
        (!name.is_empty() && !name.contains(['<', ')']))
            .then(|| (*word, name, rest.starts_with('-')))
    });
    found.collect()
}
