//! Stores operating system strings as JSON strings. Any that is not UTF-8 is an error.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::ffi::OsString;
use std::path::Path;

pub(super) fn serialize<S: Serializer>(words: &[OsString], out: S) -> Result<S::Ok, S::Error> {
    out.collect_seq(words.iter().map(Path::new))
}

pub(super) fn deserialize<'a, D: Deserializer<'a>>(input: D) -> Result<Vec<OsString>, D::Error> {
    Ok(Vec::<String>::deserialize(input)?.into_iter().map(Into::into).collect())
}

pub(super) mod optional {
    use super::{Deserialize, Deserializer, OsString, Path, Serialize, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        word: &Option<OsString>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        word.as_ref().map(Path::new).serialize(out)
    }

    pub(crate) fn deserialize<'a, D: Deserializer<'a>>(
        input: D,
    ) -> Result<Option<OsString>, D::Error> {
        Ok(Option::<String>::deserialize(input)?.map(Into::into))
    }
}
