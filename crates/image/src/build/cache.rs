//! The layer cache: `cache/KEY` holds a step's result. The key is a digest of the layers below and the step's inputs.

use super::Builder;
use super::stage::Stage;
use crate::digest_of;
use crate::error::Result;
use crate::layer::pack::Entries;
use crate::store::{Layer, Store, Transaction};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::path::Path;

/// Part of every key. Raise it when a step would produce another layer.
const VERSION: u32 = 1;

/// The result of a step.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Cached {
    /// `None` if it changed no file.
    pub(super) layer: Option<Layer>,
    pub(super) created: String,
}

impl Cached {
    /// Stores the layer of a step that has just run.
    pub(super) fn new(transaction: &Transaction<'_>, entries: &Entries) -> Result<Cached> {
        let layer = (!entries.0.is_empty()).then(|| transaction.add_layer(entries)).transpose()?;
        Ok(Cached { layer, created: jiff::Timestamp::now().to_string() })
    }

    fn read(path: &Path) -> Option<Cached> {
        serde_json::from_slice(&std::fs::read(path).ok()?).ok()
    }
}

/// The layers that garbage collection must keep for the cache.
pub(crate) fn cached_layers(store: &Store) -> Vec<Layer> {
    let files = store.path("cache").read_dir().into_iter().flatten().flatten();
    files.filter_map(|file| Cached::read(&file.path())?.layer).collect()
}

impl Builder<'_> {
    /// The result of a step, from the cache or from `execute`.
    pub(super) fn cached(
        &self,
        stage: &Stage,
        inputs: &Value,
        execute: impl FnOnce() -> Result<Cached>,
    ) -> Result<Cached> {
        let (store, below) = (self.transaction.store, &stage.configuration);
        // The time stands for steps that changed only a cache mount.
        let key = json!([VERSION, below.rootfs.diff_ids, below.created, inputs]);
        let path = store.path("cache").join(digest_of(key.to_string().as_bytes()).hex());
        let exists = |it: &Layer| {
            store.layout.blob(&it.blob.digest).exists() && store.layout.layer(&it.diff_id).exists()
        };
        if let Some(cached) =
            Cached::read(&path).filter(|it| !self.skips_cache && it.layer.iter().all(exists))
        {
            self.progress.line("  cached");
            return Ok(cached);
        }
        let result = execute()?;
        self.transaction.write(&path, json!(result).to_string().as_bytes()).map(|()| result)
    }
}
