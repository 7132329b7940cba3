//! What the kernel has of an object's attributes. Pure: time is given, in milliseconds.
//!
//! Linux drops attributes that it is answered if it was told meanwhile that they are stale, and then goes by the old
//! ones: also where it asked because the old ones were stale already (`fuse_change_attributes`). So a program could
//! be refused by a mode that another node changed long ago, only because somebody wrote to the file just now. Two
//! rules prevent that: the kernel is told nothing about attributes that it does not keep; and it may keep those with
//! another mode or owner only once it has surely taken them.
//!
//! An access control list is kept until the kernel asks for attributes again, or is told. So one that has changed
//! counts as another mode: else an answer to a lookup could renew the attributes beside the old list.

use dvs_fs::messages::Attributes;

/// In this time the kernel has taken an answer.
const TAKEN_WITHIN: u64 = 10;

/// By which the kernel decides who may do what.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Rights {
    mode: u32,
    ids: (u32, u32),
    acls: u32,
}

impl From<&Attributes> for Rights {
    fn from(attributes: &Attributes) -> Rights {
        Rights {
            mode: attributes.mode,
            ids: (attributes.uid, attributes.gid),
            acls: attributes.acls,
        }
    }
}

/// Of one node of the kernel's.
#[derive(Debug, Clone, Default)]
pub(super) struct Shown {
    /// It may keep attributes.
    keeps: bool,
    /// What it has.
    taken: Option<Rights>,
    /// What it was answered since, and when first.
    answered: Option<(Rights, u64)>,
    /// When it was last told that something is stale.
    told: Option<u64>,
    /// It was answered an access control list at some time.
    had_acl: bool,
}

impl Shown {
    /// Of an object that the kernel has from before.
    pub(super) fn unknown() -> Shown {
        Shown { keeps: true, ..Shown::default() }
    }

    /// The kernel is about to be answered these attributes. Whether it may keep them.
    pub(super) fn answer(&mut self, attributes: &Attributes, now: u64, wanted: bool) -> bool {
        let rights = Rights::from(attributes);
        if self.taken.is_none() && !self.keeps {
            // It makes its object of these.
            self.taken = Some(rights);
        }
        if self.taken != Some(rights) || self.answered.is_some() {
            let since = match self.answered {
                Some((same, since)) if same == rights => since,
                _ => now,
            };
            // What it asked for before it was told it may drop.
            let since = self.told.map_or(since, |told| since.max(told + TAKEN_WITHIN));
            self.answered = Some((rights, since));
            if now <= since + TAKEN_WITHIN {
                return false;
            }
            self.take(rights);
        }
        self.keeps |= wanted;
        wanted
    }

    /// As [`Shown::answer`], for the answer to a change by this kernel, which it surely takes.
    pub(super) fn answer_change(&mut self, attributes: &Attributes, keeps: bool) {
        self.take(attributes.into());
        self.keeps |= keeps;
    }

    /// The kernel is about to be answered a list of an object with these attributes, or that there is none. It shows
    /// that to `getxattr` also without attributes, so it is to be told of changes. But where there never was a list, the
    /// first rule is not broken for that while the kernel may have an old mode.
    pub(super) fn answer_acl(&mut self, attributes: &Attributes) {
        self.had_acl |= attributes.acls != 0;
        let has_mode = self.answered.is_none() && self.taken == Some(attributes.into());
        self.keeps |= self.had_acl || has_mode;
    }

    fn take(&mut self, rights: Rights) {
        self.taken = Some(rights);
        self.answered = None;
    }

    /// Attributes have changed elsewhere. Whether the kernel must be told.
    pub(super) fn change(&mut self, now: u64) -> bool {
        let keeps = std::mem::take(&mut self.keeps);
        if keeps {
            self.told = Some(now);
        }
        keeps
    }

    /// The kernel is told for another reason, such as pages.
    pub(super) fn tell(&mut self, now: u64) {
        self.keeps = false;
        self.told = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_fs::messages::{InodeId, Time};

    fn with(mode: u32) -> Attributes {
        let time = Time::default();
        let inode = InodeId { number: 2, generation: 0 };
        let (links, uid, gid, rdev, size, blocks) = (1, 0, 0, 0, 0, 0);
        let (accessed, modified, changed) = (time, time, time);
        Attributes {
            inode,
            mode,
            links,
            uid,
            gid,
            rdev,
            size,
            blocks,
            accessed,
            modified,
            changed,
            acls: 0,
        }
    }

    #[test]
    fn the_kernel_is_told_only_of_what_it_keeps() {
        let mut shown = Shown::default();
        assert!(!shown.change(0), "it has nothing");
        assert!(!shown.answer(&with(0o644), 1, false));
        assert!(!shown.change(2), "it keeps nothing");
        assert!(shown.answer(&with(0o644), 3, true));
        assert!(shown.change(4));
        assert!(!shown.change(5), "once is enough");
        assert!(Shown::unknown().change(0));
    }

    #[test]
    fn another_mode_is_kept_only_once_it_is_taken() {
        let mut shown = Shown::default();
        assert!(shown.answer(&with(0o644), 0, true));
        assert!(shown.change(100));
        assert!(!shown.answer(&with(0o755), 101, true));
        assert!(!shown.change(102), "an answer on its way is not disturbed");
        assert!(
            !shown.answer(&with(0o755), 110 + TAKEN_WITHIN, true),
            "the first may have been dropped"
        );
        assert!(shown.answer(&with(0o755), 111 + TAKEN_WITHIN, true));
        assert!(shown.change(200));
        assert!(shown.answer(&with(0o755), 200, true), "dropping it would do no harm");
    }

    #[test]
    fn another_list_counts_as_another_mode() {
        let mut shown = Shown::default();
        assert!(shown.answer(&with(0o644), 0, true));
        assert!(!shown.answer(&Attributes { acls: 7, ..with(0o644) }, 50, true));
    }

    #[test]
    fn a_kernel_that_was_answered_a_list_is_told() {
        let mut shown = Shown::default();
        assert!(!shown.answer(&with(0o644), 0, false));
        shown.answer_acl(&with(0o644));
        assert!(shown.change(1));
        shown.answer_acl(&with(0o755));
        assert!(!shown.change(2), "it could miss the new mode");
        for acls in [7, 0] {
            shown.answer_acl(&Attributes { acls, ..with(0o755) });
            assert!(shown.change(3));
        }
    }

    #[test]
    fn each_new_mode_begins_anew() {
        let mut shown = Shown::default();
        assert!(shown.answer(&with(0o644), 0, true));
        assert!(!shown.answer(&with(0o755), 50, true));
        assert!(!shown.answer(&with(0o700), 60, true));
        assert!(!shown.answer(&with(0o755), 65, true));
        assert!(!shown.answer(&with(0o644), 70, true), "it may have any of them");
        assert!(shown.answer(&with(0o644), 71 + TAKEN_WITHIN, true));
        shown.answer_change(&with(0o600), false);
        assert!(shown.answer(&with(0o600), 82, true), "an own change is taken at once");
    }

    #[test]
    fn what_was_asked_for_before_the_kernel_was_told_does_not_count() {
        let mut shown = Shown::default();
        assert!(shown.answer(&with(0o644), 0, true));
        assert!(!shown.answer(&with(0o755), 50, true));
        shown.tell(55);
        assert!(!shown.answer(&with(0o755), 61, true));
        assert!(!shown.answer(&with(0o755), 65 + TAKEN_WITHIN, true));
        assert!(shown.answer(&with(0o755), 66 + TAKEN_WITHIN, true));
    }
}
