//! Parses YAML within limits of nesting and alias expansion, and applies merge keys (`<<`).

use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde_norway::value::{Tag, TaggedValue};
use serde_norway::{Mapping, Value};
use std::cell::Cell;

/// Most levels of nesting.
const MAX_DEPTH: usize = 64;
/// Most open brackets, also in comments and strings. The scanner's time grows with the square of their number.
const MAX_OPEN_BRACKETS: usize = 1000;
/// Most bytes of a file after aliases or variables are expanded.
pub(super) const MAX_EXPANDED: usize = 16 << 20;
/// The bytes that each node counts for, beside its text.
const NODE_SIZE: usize = 64;

/// Returns the documents of a file. An error names the line.
pub(super) fn parse(text: &str) -> Result<Vec<Value>, String> {
    let mut open = 0_usize;
    for (offset, bracket) in text.match_indices(['[', '{', ']', '}']) {
        open = if matches!(bracket, "[" | "{") { open + 1 } else { open.saturating_sub(1) };
        if open > MAX_OPEN_BRACKETS {
            return Err(format!("line {}: {}", text[..offset].lines().count(), too_deep()));
        }
    }
    let node = Node { depth: 0, size: &Cell::new(0) };
    let documents = serde_norway::Deserializer::from_str(text);
    documents
        .map(|document| node.deserialize(document).map_err(|error| explain(&error, text)))
        .collect()
}

/// Adds the usual causes to the library's message.
fn explain(error: &serde_norway::Error, text: &str) -> String {
    // The library has a limit of its own, relative to the file's size.
    let message = error.to_string().replace(
        "repetition limit exceeded",
        "aliases expand the file more than a hundredfold; use fewer",
    );
    let number = error.location().map_or(0, |it| it.line());
    // The parser often notices a mistake one line late.
    let cause =
        text.lines().zip(1..=number).skip(number.saturating_sub(2)).find_map(|(line, number)| {
            let cause = match line {
                _ if line.trim_start_matches(' ').starts_with('\t') => {
                    "is indented with a tab; use spaces"
                }
                _ if line.contains('\u{a0}') => "has a no-break space; use a plain one",
                _ if line.starts_with("```") => "is a Markdown fence; remove it",
                _ => return None,
            };
            Some(format!("; line {number} {cause}"))
        });
    message + &cause.unwrap_or_default()
}

fn too_deep() -> String {
    format!("nested more than {MAX_DEPTH} levels deep; flatten it")
}

#[derive(Clone, Copy)]
struct Node<'a> {
    depth: usize,
    /// The expanded size of the file so far.
    size: &'a Cell<usize>,
}

impl Node<'_> {
    fn charge<E: Error>(self, bytes: usize) -> Result<(), E> {
        self.size.set(self.size.get() + bytes);
        if self.size.get() > MAX_EXPANDED {
            return Err(E::custom(format!(
                "aliases expand the file beyond {MAX_EXPANDED} bytes; use fewer"
            )));
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        if self.depth > MAX_DEPTH {
            return Err(D::Error::custom(too_deep()));
        }
        self.charge(NODE_SIZE)?;
        deserializer.deserialize_any(Node { depth: self.depth + 1, ..self })
    }
}

/// Integers and booleans become text, as they are after interpolation.
macro_rules! visit_as_text {
    ($($method:ident: $type:ty),*) => {$(
        fn $method<E: Error>(self, value: $type) -> Result<Value, E> {
            self.visit_str(&value.to_string())
        }
    )*};
}

impl<'de> Visitor<'de> for Node<'_> {
    type Value = Value;

    visit_as_text!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_i128: i128, visit_u128: u128);

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a YAML value")
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Value, E> {
        self.charge(text.len()).map(|()| text.into())
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| items.next_element_seed(self).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut mapping = Mapping::new();
        while let Some(key) = entries.next_key::<String>()? {
            self.charge(key.len())?;
            if mapping.insert(key.as_str().into(), entries.next_value_seed(self)?).is_some() {
                return Err(A::Error::custom(format!("the key '{key}' appears twice; remove one")));
            }
        }
        // The order of keys goes into a service's mark, so it must not change between releases.
        let bases = match mapping.swap_remove("<<") {
            Some(Value::Sequence(bases)) => bases,
            base => Vec::from_iter(base),
        };
        for base in bases {
            let Value::Mapping(base) = base else {
                return Err(A::Error::custom("<< needs a mapping or a list of mappings"));
            };
            for (key, value) in base {
                mapping.entry(key).or_insert(value);
            }
        }
        Ok(mapping.into())
    }

    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<Value, A::Error> {
        let (tag, value) = tagged.variant::<String>()?;
        if tag != "reset" && tag != "override" {
            return Err(A::Error::custom(format!(
                "unknown tag !{tag}; put the value in quotes, or use !reset or !override"
            )));
        }
        Ok(Value::Tagged(Box::new(TaggedValue {
            tag: Tag::new(tag),
            value: value.newtype_variant_seed(self)?,
        })))
    }
}
