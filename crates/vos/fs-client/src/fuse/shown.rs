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
//!
//! Linux also marks attributes valid before it stores them, and `stat` takes no lock: a second thread can get the old
//! size, time or links in between. So what another node has changed of these is kept only once it is taken, too.

use dvs_fs::messages::{Attributes, Time};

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

/// What tells one state of an object from the next: size, links, times of modification and change.
type State = (u64, u32, Time, Time);

fn state(attributes: &Attributes) -> State {
    (attributes.size, attributes.links, attributes.modified, attributes.changed)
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
    /// What it was answered last.
    state: Option<State>,
    /// Until then nobody else changes the object without a recall.
    leased_until: u64,
    /// It is a directory that this node had leased then.
    was_ours: bool,
    /// Before then it may have a state that another node has ended.
    settled_at: u64,
    /// How often it was to be told, and the last of these that it has heard.
    tellings: u64,
    heard: u64,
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

    /// The kernel is about to be answered these attributes, under a lease of so many milliseconds. Whether it has
    /// taken what other nodes have changed of them. `is_ours`: a directory that this node has leased, whose attributes
    /// are dropped at each commit although nobody else changes them.
    pub(super) fn answer_state(
        &mut self,
        attributes: &Attributes,
        now: u64,
        (lease, is_ours): (u64, bool),
    ) -> bool {
        let new = state(attributes);
        let stays_ours = std::mem::replace(&mut self.was_ours, is_ours) && is_ours;
        let may_be_foreign = now >= self.leased_until && !stays_ours;
        if self.state.replace(new).is_some_and(|old| old != new) && may_be_foreign {
            // The first answers can be dropped, as those with another mode.
            self.settled_at = now + 2 * TAKEN_WITHIN;
        }
        self.leased_until = now + lease;
        now >= self.settled_at
    }

    /// The last answer's lease has been recalled.
    pub(super) fn lose_lease(&mut self) {
        self.leased_until = 0;
    }

    /// As [`Shown::answer`], for the answer to a change by this kernel, which it surely takes.
    pub(super) fn answer_change(&mut self, attributes: &Attributes, keeps: bool) {
        self.take(attributes.into());
        self.state = Some(state(attributes));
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

    /// Attributes have changed elsewhere. If the kernel must be told: the number for [`Shown::heard`].
    pub(super) fn change(&mut self, now: u64) -> Option<u64> {
        self.lose_lease();
        // Another thread, which is about to tell it, may do so after this recall is confirmed.
        (self.keeps || self.tellings != self.heard).then(|| self.tell(now))
    }

    /// The kernel is told in any case, as of pages.
    pub(super) fn tell(&mut self, now: u64) -> u64 {
        // What it did not keep it need not have heard of.
        self.tellings += u64::from(std::mem::take(&mut self.keeps));
        (self.told, self.leased_until) = (Some(now), 0);
        self.tellings
    }

    /// The kernel has been told.
    pub(super) fn heard(&mut self, telling: u64) {
        self.heard = telling.clamp(self.heard, self.tellings);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_fs::messages::InodeId;

    impl Shown {
        fn is_told(&mut self, now: u64) -> bool {
            self.change(now).map(|telling| self.heard(telling)).is_some()
        }
    }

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
        assert!(!shown.is_told(0), "it has nothing");
        assert!(!shown.answer(&with(0o644), 1, false));
        assert!(!shown.is_told(2), "it keeps nothing");
        assert!(shown.answer(&with(0o644), 3, true));
        assert!(shown.is_told(4));
        assert!(!shown.is_told(5), "once is enough");
        assert!(Shown::unknown().is_told(0));
    }

    #[test]
    fn another_mode_is_kept_only_once_it_is_taken() {
        let mut shown = Shown::default();
        assert!(shown.answer(&with(0o644), 0, true));
        assert!(shown.is_told(100));
        assert!(!shown.answer(&with(0o755), 101, true));
        assert!(!shown.is_told(102), "an answer on its way is not disturbed");
        assert!(
            !shown.answer(&with(0o755), 110 + TAKEN_WITHIN, true),
            "the first may have been dropped"
        );
        assert!(shown.answer(&with(0o755), 111 + TAKEN_WITHIN, true));
        assert!(shown.is_told(200));
        assert!(shown.answer(&with(0o755), 200, true), "dropping it would do no harm");
    }

    #[test]
    fn a_recall_does_not_rely_on_a_telling_that_is_under_way() {
        let mut shown = Shown::unknown();
        let slow = shown.tell(0);
        assert!(shown.is_told(1) && !shown.is_told(2));
        assert!(shown.answer(&with(0o644), 50, true));
        shown.tell(51);
        shown.heard(slow);
        assert!(shown.is_told(52), "an earlier one does not count");
    }

    #[test]
    fn a_size_must_settle_if_another_node_may_have_changed_it() {
        let (mut shown, of) = (Shown::default(), |size| Attributes { size, ..with(0o644) });
        assert!(shown.answer_state(&of(1), 0, (1000, false)));
        assert!(
            shown.answer_state(&of(2), 1, (1000, false)),
            "without a recall it is this node's change"
        );
        shown.change(2);
        assert!(shown.answer_state(&of(2), 3, (1000, false)), "nothing has changed");
        shown.change(4);
        assert!(
            !shown.answer_state(&of(3), 5, (1000, false))
                && !shown.answer_state(&of(3), 6, (1000, false))
        );
        assert!(shown.answer_state(&of(3), 100, (1000, false)));
        assert!(!shown.answer_state(&of(4), 1100, (1000, false)), "the lease has run out");
    }

    #[test]
    fn a_leased_directory_settles_once_however_often_it_is_committed() {
        let (mut shown, of) = (Shown::default(), |size| Attributes { size, ..with(0o755) });
        assert!(shown.answer_state(&of(1), 0, (0, false)));
        for now in 1..100 {
            shown.change(now);
            let is_settled = shown.answer_state(&of(1 + now), now, (1000, true));
            assert_eq!(
                is_settled,
                now > 2 * TAKEN_WITHIN,
                "another node may have been there before"
            );
        }
        shown.change(100);
        assert!(!shown.answer_state(&of(1), 100, (1000, false)), "and afterwards");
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
        assert!(shown.is_told(1));
        shown.answer_acl(&with(0o755));
        assert!(!shown.is_told(2), "it could miss the new mode");
        for acls in [7, 0] {
            shown.answer_acl(&Attributes { acls, ..with(0o755) });
            assert!(shown.is_told(3));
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
