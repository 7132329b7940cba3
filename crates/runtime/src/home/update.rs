//! `dvs update` at the home: other limits on all nodes, or on none.

use super::{Home, LEAVE_PATIENCE, lock};
use crate::limits;
use crate::messages::{Answer, Call};
use dvs_api::manage::NewLimits;
use dvs_api::protocol::Failure;

impl Home {
    /// Gives it other limits on every node; what has no effect, a sentence each.
    ///
    /// # Errors
    /// When it was made without cgroups. When a node refuses one; then all have the old ones again.
    pub fn limit(self: &std::sync::Arc<Self>, limits: &NewLimits) -> Result<Vec<String>, Failure> {
        // The description has the limits of the start, open ones too; one that was taken over has its cgroups anyway.
        if self.description.pids.is_none() && self.lasting.is_none() {
            return Err(Failure::new(format!(
                "container {} has no cgroups, which would have slowed its start; to be limited later, it must be run with -d or with any limit",
                self.name()
            )));
        }
        let old = limits::or_open(&lock(&self.options));
        let warnings = self.limit_parts(limits).inspect_err(|_| {
            if let Err(failure) = self.limit_parts(&old) {
                log::warn!("{failure}");
            }
        })?;
        limits.apply(&mut lock(&self.options));
        self.save();
        self.monitor_oom_kills();
        Ok(warnings)
    }

    fn limit_parts(&self, limits: &NewLimits) -> Result<Vec<String>, Failure> {
        let others: Vec<u16> = self.others().iter().copied().collect();
        let dc = self.description.id;
        let call = || Call::Limit { dc, limits: limits.clone() };
        let asked = self.host.ask_all(&others, LEAVE_PATIENCE, call);
        let (own, answers) = (self.part.limit(limits), asked.wait());
        let mut warnings = own?;
        for (node, answer) in answers {
            match answer {
                Ok(Answer::Limited(theirs)) => warnings.extend(theirs),
                other => return Err(self.host.failure(node, &other)),
            }
        }
        // The nodes of one machine say the same.
        warnings.sort();
        warnings.dedup();
        Ok(warnings)
    }
}
