//! No two living endpoints believe that they have the same name.

use dvs_dvk::Address;
use std::collections::BTreeMap;

/// Watches names.
#[derive(Debug, Default)]
pub struct OneHolder {
    holders: BTreeMap<String, Address>,
}

impl OneHolder {
    /// An endpoint has heard that it has a name.
    ///
    /// # Panics
    /// When another one has it.
    pub fn has(&mut self, name: &str, endpoint: Address) {
        let holder = *self.holders.entry(name.into()).or_insert(endpoint);
        assert_eq!(holder, endpoint, "two have {name:?}");
    }

    /// Endpoints have ended.
    pub fn end(&mut self, has_ended: impl Fn(&Address) -> bool) {
        self.holders.retain(|_, holder| !has_ended(holder));
    }

    /// Who believes to have a name.
    #[must_use]
    pub fn holder(&self, name: &str) -> Option<Address> {
        self.holders.get(name).copied()
    }
}
