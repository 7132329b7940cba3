//! Files that come and go between two commits, as lock files and those of a compiler's passes do. The server need
//! never hear of them: all that is left is that their directory was modified.

use crate::client::OWN;
use dvs_fs::batch::Step;
use dvs_fs::messages::{AttributeChanges, InodeId, Operation, TimeChange};

/// Takes the steps of a file out of those that are not sent yet, if they are its whole life: it is made, loses that
/// name, and is closed. The caller knows that nobody refers to it any more. False: nothing was changed.
pub(super) fn leave_out(steps: &mut Vec<Step>, file: InodeId) -> bool {
    let Some((directory, removal)) = removal_of(steps, file) else { return false };
    let changes = AttributeChanges { modified: Some(TimeChange::Now), ..Default::default() };
    let operation = Operation::SetAttributes { inode: directory, handle: None, changes };
    let touch = Step { credentials: OWN, number: None, operation };
    steps[removal] = touch.clone();
    let mut places = 0..;
    steps.retain(|step| {
        let is_earlier = places.next() < Some(removal);
        !(is_about(step, file) || is_earlier && *step == touch)
    });
    true
}

/// The directory of such a file, and the place of the step that removes it there.
fn removal_of(steps: &[Step], file: InodeId) -> Option<(InodeId, usize)> {
    let made = steps.iter().rposition(|step| step.number == Some(file.number))?;
    let Operation::Create { parent, name, .. } = &steps[made].operation else { return None };
    let is_its_name = |directory: &InodeId, other: &Vec<u8>| (directory, other) == (parent, name);
    let later = &steps[made..];
    let next = later.iter().position(|step| match &step.operation {
        Operation::Unlink { parent, name } => is_its_name(parent, name),
        Operation::Rename { parent, name, new_parent, new_name, .. } => {
            is_its_name(parent, name) || is_its_name(new_parent, new_name)
        }
        _ => false,
    })?;
    let closes =
        |step: &Step| matches!(step.operation, Operation::Release { inode, .. } if inode == file);
    (matches!(later[next].operation, Operation::Unlink { .. }) && later.iter().any(closes))
        .then_some((*parent, made + next))
}

fn is_about(step: &Step, file: InodeId) -> bool {
    step.number == Some(file.number) || step.operation.objects().contains(&Some(file))
}
