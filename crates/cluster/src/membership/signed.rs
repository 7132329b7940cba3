//! A roster with the authority's signature, which members pass on to those who cannot reach the leader.
//!
//! Otherwise a member that was down while a node was removed would go on serving that node.

use super::core::Roster;
use super::join::encode;
use dvs_dvk::tls::{Authority, has_signed};
use serde::{Deserialize, Serialize};

/// See the module. In JSON it is a roster with one more field.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedRoster {
    /// The signed content.
    #[serde(flatten)]
    pub roster: Roster,
    /// The authority's signature.
    #[serde(default)]
    pub(crate) signature: Vec<u8>,
}

impl SignedRoster {
    pub(crate) fn new(roster: Roster, authority: &Authority) -> Self {
        SignedRoster { signature: authority.sign(&encode(&roster)).unwrap_or_default(), roster }
    }

    /// Whether it is from the authority of this certificate.
    pub(super) fn is_of(&self, authority: &[u8]) -> bool {
        has_signed(authority, &encode(&self.roster), &self.signature)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_member_can_make_or_change_one() {
        let [own, other] = [1, 2].map(|byte| Authority::create([byte; 16]).unwrap());
        let roster = Roster { version: 3, members: Vec::new(), revoked: vec![([7; 32], 9)] };
        let mut signed = SignedRoster::new(roster, &own);
        assert!(signed.is_of(own.certificate()));
        assert!(!signed.is_of(other.certificate()) && !signed.is_of(b"none"));
        signed.roster.revoked.clear();
        assert!(!signed.is_of(own.certificate()));
        assert!(!SignedRoster::default().is_of(own.certificate()));
    }
}
