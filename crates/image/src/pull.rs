//! Copies an image into the store from any source: a registry, another node or an archive.

use crate::error::{Context, Result, cause, fail};
use crate::hash::{self, BUFFER};
use crate::manifest::{Blob, Manifest, Platform, read_document};
use crate::store::{Image, Layer, Transaction};
use crate::{Digest, Name, Progress, digest_of};
use dvs_api::{Error, ErrorKind};
use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

/// Layers that are transferred at a time.
const PARALLEL: usize = 3;
/// Tries of a transfer that makes no progress.
const ATTEMPTS: u32 = 4;
/// The pause before the second try. It triples each time.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// A download that has advanced by so many bytes gets all its tries again.
const MIN_PROGRESS: u64 = 64 << 10;
/// Most indexes on the way to a manifest.
const MAX_INDEXES: usize = 4;

/// The result of one try. It is repeated if the error's kind is [`ErrorKind::Unavailable`].
pub type Attempt<T> = std::result::Result<T, Error>;

/// Where an image comes from. Nothing that it returns is trusted.
pub(crate) trait Source: Sync {
    /// Opens a blob at an offset.
    fn blob(&self, digest: &Digest, offset: u64) -> Attempt<Box<dyn Read + '_>>;

    /// Reads a manifest or an index.
    fn manifest(&self, digest: &Digest) -> Attempt<Vec<u8>> {
        read_document(self.blob(digest, 0)?).map_err(interrupted)
    }
}

/// Classifies an error of reading from a source.
pub(crate) fn interrupted(error: io::Error) -> Error {
    let is_final = error.kind() == io::ErrorKind::FileTooLarge;
    if is_final { ErrorKind::Other } else { ErrorKind::Unavailable }.error(cause(&error))
}

pub(crate) fn retry<T>(progress: &Progress, mut attempt: impl FnMut() -> Attempt<T>) -> Attempt<T> {
    for round in 0..ATTEMPTS - 1 {
        match attempt() {
            Err(error) if error.kind == ErrorKind::Unavailable => {
                progress.line(&format!("Retrying: {error}"));
            }
            result => return result,
        }
        std::thread::sleep(FIRST_PAUSE * 3_u32.pow(round));
    }
    attempt()
}

/// Works through items in a few threads. After an error, no further item is begun.
pub(crate) fn in_parallel<T: Sync>(
    items: &[T],
    work: impl Fn(&T) -> Result<()> + Sync,
) -> Result<()> {
    let queue = Mutex::new(items.iter());
    let next = || dvs_api::sync::lock(&queue).next();
    let worker =
        || std::iter::from_fn(next).try_for_each(&work).inspect_err(|_| while next().is_some() {});
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..PARALLEL.min(items.len())).map(|_| scope.spawn(worker)));
        threads
            .into_iter()
            .try_for_each(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// The settings of a pull.
#[derive(Debug)]
pub struct Pull<'a> {
    /// Where the image goes.
    pub transaction: &'a Transaction<'a>,
    /// Which image of an index.
    pub platform: Platform,
    /// Where progress goes.
    pub progress: &'a Progress,
}

impl Pull<'_> {
    /// Reads and verifies a manifest or an index.
    pub(crate) fn document(&self, source: &dyn Source, digest: &Digest) -> Attempt<Vec<u8>> {
        let document = retry(self.progress, || source.manifest(digest))?;
        hash::verify(&digest_of(&document), digest).context("the manifest")?;
        Ok(document)
    }

    /// Stores the image that a manifest or an index describes.
    pub(crate) fn copy(
        &self,
        source: &dyn Source,
        mut document: Vec<u8>,
        names: &[Name],
    ) -> Result<Image> {
        for depth in 0.. {
            let Some(digest) = self.platform.select(&document)? else { break };
            if depth == MAX_INDEXES {
                return fail(format!("its indexes are nested deeper than {MAX_INDEXES}"));
            }
            document = self.document(source, &digest)?;
        }
        let (store, manifest) = (self.transaction.store, Manifest::parse(&document)?);
        let id = &manifest.config.digest;
        let download = || read_document(source.blob(id, 0)?).map_err(interrupted);
        let configuration = store
            .document(id)
            .or_else(|_| retry(self.progress, download))
            .context("the configuration")?;
        // Only a listed image shows that a blob unpacks to a diff id.
        let listed =
            store.layout.index()?.manifests.into_keys().filter_map(|it| store.image(&it).ok());
        let verified = Vec::from_iter(listed.flat_map(|image| Vec::from_iter(image.layers())));
        in_parallel(&Vec::from_iter(Image::parse(manifest, &configuration)?.layers()), |layer| {
            let Layer { blob: Blob { digest, size, .. }, diff_id } = layer;
            let exists = verified
                .iter()
                .any(|it| (&it.blob.digest, it.blob.size, &it.diff_id) == (digest, *size, diff_id))
                && store.layout.blob(digest).exists()
                && store.layout.layer(diff_id).exists();
            if !exists {
                self.layer(source, layer).context(format!("layer {}", digest.short()))?;
            }
            self.progress.line(&format!(
                "{}: {}",
                digest.short(),
                if exists { "Already exists" } else { "Pull complete" }
            ));
            Ok(())
        })?;
        self.transaction.commit(&document, &configuration, names)
    }

    fn layer(&self, source: &dyn Source, Layer { blob, diff_id }: &Layer) -> Result<()> {
        let store = self.transaction.store;
        let (partial, complete) =
            (store.path("partial").join(blob.digest.hex()), store.layout.blob(&blob.digest));
        let waiting = self.progress.bar(blob, "Waiting");
        waiting.tick();
        let file = lock_partial(&partial).context(partial.display())?;
        drop(waiting);
        let unpack = |path: &Path| {
            let packed = File::open(path).context(path.display())?;
            self.transaction
                .unpack(self.progress.bar(blob, "Extracting").wrap_read(packed), diff_id)
        };
        let result = if complete.metadata().is_ok_and(|it| it.len() == blob.size) {
            unpack(&complete)
        } else {
            match self.download(source, blob, &file) {
                // The next pull resumes it.
                Err(error) if error.kind == ErrorKind::Unavailable => {
                    return fail(format!("{error}; repeat the command to resume"));
                }
                Err(error) => Err(error.failure),
                Ok(()) => std::thread::scope(|scope| {
                    let synced = scope.spawn(|| file.sync_all());
                    unpack(&partial)?;
                    let synced =
                        synced.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                    synced
                        .and_then(|()| fs::rename(&partial, &complete))
                        .context(complete.display())
                }),
            }
        };
        if dvs_store::folders::is_at(&file, &partial) {
            fs::remove_file(&partial).context(partial.display())?;
        }
        result
    }

    /// Completes and verifies a file that holds the beginning of a blob.
    fn download(&self, source: &dyn Source, blob: &Blob, mut file: &File) -> Attempt<()> {
        let bar = self.progress.bar(blob, "Downloading");
        let before =
            file.rewind().and_then(|()| hash::copy(file, io::sink())).context("reading")?;
        let (is_resumed, mut to) = (before.length > 0, before.redirect(file));
        let mut buffer = vec![0; BUFFER];
        while to.length < blob.size {
            retry(self.progress, || {
                let start = to.length;
                let mut from = source.blob(&blob.digest, start)?.take(blob.size - start);
                while to.length < blob.size {
                    match from.read(&mut buffer) {
                        Ok(length @ 1..) => to.write_all(&buffer[..length]).context("writing")?,
                        _ if to.length >= start + MIN_PROGRESS => break,
                        Ok(_) => {
                            return Err(ErrorKind::Unavailable.error(format!(
                                "it ends after {} of {} bytes",
                                to.length, blob.size
                            )));
                        }
                        Err(error) => return Err(interrupted(error)),
                    }
                    bar.set_position(to.length);
                }
                Ok(())
            })?;
        }
        if is_resumed && (to.digest(), to.length) != (blob.digest.clone(), blob.size) {
            // The damage may be in the part that an earlier command left.
            file.set_len(0).context("writing")?;
            drop(bar);
            return self.download(source, blob, file);
        }
        Ok(hash::verify(&to.digest(), &blob.digest)?)
    }
}

/// Opens a partial download, waiting for any other command that works on it.
fn lock_partial(path: &Path) -> io::Result<File> {
    loop {
        let file = File::options().read(true).append(true).create(true).open(path)?;
        file.lock()?;
        if dvs_store::folders::is_at(&file, path) {
            return Ok(file);
        }
    }
}
