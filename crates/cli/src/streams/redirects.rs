//! Makes `/dev/stdin`, `/dev/stdout` and `/dev/stderr` work when root redirects them to files.
//!
//! Opening those paths checks the file's permissions, and the users of root's containers own no file of the host. So
//! input comes from an unnamed copy, and logs go through a pipe, as under docker. A plain `>file` stays a file, in
//! which programs may seek, unless the command itself names `/dev/stdout`. OCI images link their logs to these paths and
//! change their user, so they always get the substitutes.

use super::relay::Relay;
use dvs_api::protocol::Text;
use std::fs::{File, Permissions};
use std::io::{Result, Seek, SeekFrom};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};

/// Larger private input files are passed as they are, and cannot be opened again.
const MAX_INPUT_COPY: u64 = 16 << 20;

/// The substitutes for the redirected files of one program.
#[derive(Debug, Default)]
pub(crate) struct Redirects {
    /// The caller's input file and the program's copy.
    input: Option<(File, File)>,
    outputs: Vec<Relay>,
}

impl Redirects {
    /// Replaces those of a program's three standard descriptors that it could not open again. This starts threads.
    pub(super) fn substitute(
        descriptors: &mut [OwnedFd],
        arguments: &[Text],
        has_image: bool,
    ) -> Result<Redirects> {
        let mut redirects = Redirects::default();
        let is_needed = has_image || dvs_sys::process::effective_ids().0 == 0;
        let ([input, output, error], true) = (descriptors, is_needed) else {
            return Ok(redirects);
        };
        // Without a copy the program still has its descriptor.
        if let Some(file) = private_file(input, libc::S_IROTH)?
            && let Ok(Some(copy)) = readable_copy(&file)
        {
            *input = copy.try_clone()?.into();
            redirects.input = Some((file, copy));
        }
        let same_output = super::stdio::same_file(output.as_fd(), error.as_fd())?;
        let appends = dvs_sys::descriptor::status_flags(output.as_fd())? & libc::O_APPEND != 0;
        let mut arguments = arguments.iter().map(|text| String::from_utf8_lossy(&text.0));
        let is_stream = has_image
            || appends
            || same_output
            || arguments.any(|it| it.contains("/dev/stdout") || it.contains("/fd/1"));
        if is_stream && redirects.pipe_output(output)? && same_output {
            *error = output.try_clone()?;
        } else {
            redirects.pipe_output(error)?;
        }
        Ok(redirects)
    }

    fn pipe_output(&mut self, output: &mut OwnedFd) -> Result<bool> {
        let Some(file) = private_file(output, libc::S_IWOTH)? else { return Ok(false) };
        let (reader, writer) = std::io::pipe()?;
        let reader = File::from(OwnedFd::from(reader));
        // For programs that change their user.
        reader.set_permissions(Permissions::from_mode(0o622))?;
        self.outputs.push(Relay::start(reader, file)?);
        *output = writer.into();
        Ok(true)
    }

    /// Writes the rest of the output and advances the caller's input past what was read.
    pub(super) fn finish(self) -> Result<()> {
        let mut result = Ok(());
        for relay in self.outputs {
            result = result.and(
                relay
                    .finish()
                    .and_then(|open| open.map_or(Ok(()), |it| it.continue_in_background())),
            );
        }
        if let Some((mut file, mut copy)) = self.input {
            let position = copy.stream_position()?;
            // Commands that run side by side share the caller's offset.
            if position > file.stream_position()? {
                file.seek(SeekFrom::Start(position))?;
            }
        }
        result
    }
}

/// The regular file behind a descriptor, if it lacks this permission bit.
fn private_file(descriptor: &OwnedFd, permission: u32) -> Result<Option<File>> {
    let file = File::from(descriptor.try_clone()?);
    let metadata = file.metadata()?;
    Ok((metadata.is_file() && metadata.mode() & permission == 0).then_some(file))
}

fn readable_copy(mut file: &File) -> Result<Option<File>> {
    let flags = dvs_sys::descriptor::status_flags(file.as_fd())?;
    if flags & libc::O_ACCMODE != libc::O_RDONLY
        || !(1..=MAX_INPUT_COPY).contains(&file.metadata()?.len())
    {
        return Ok(None);
    }
    let reopen = |file: &File| dvs_sys::pipe::reopen(file, libc::O_RDONLY).map(File::from);
    let mut writer =
        File::options().write(true).custom_flags(libc::O_TMPFILE).open(std::env::temp_dir())?;
    writer.set_permissions(Permissions::from_mode(0o444))?;
    std::io::copy(&mut reopen(file)?, &mut writer)?;
    let mut copy = reopen(&writer)?;
    copy.seek(SeekFrom::Start(file.stream_position()?))?;
    Ok(Some(copy))
}
