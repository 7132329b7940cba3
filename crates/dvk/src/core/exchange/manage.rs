//! What one endpoint may do with another one, beyond sending to it.

use super::moving::Phase;
use super::{Command, Endpoint, Exchange, Key, REGISTRY};
use crate::core::life::is_process;
use crate::core::rights::{MAX_GRANTS, Permit, Rights};
use crate::error::CallError;
use crate::ids::Address;
use serde::{Deserialize, Serialize};

/// What is done to an endpoint by one that may manage it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Manage {
    /// Its permissions change.
    Permit(Permit),
    /// It ends.
    Close,
}

impl<W> Exchange<W> {
    /// Whether an endpoint has rights over an endpoint of this node. Every one has all over itself.
    ///
    /// # Errors
    /// When not, or when there is no such endpoint here.
    pub fn allows(&self, source: &Address, key: Key, wanted: Rights) -> Result<(), CallError> {
        let address = self.address(key);
        let endpoint = self.endpoints.get(&key).ok_or(CallError::NoEndpoint { address })?;
        // The registry may tell everybody what it has to.
        let registry =
            source.number == REGISTRY && wanted == Rights::CALL && !is_process(source.incarnation);
        if registry || *source == address || endpoint.permissions.allow(source, wanted) {
            Ok(())
        } else {
            Err(CallError::Denied { address })
        }
    }

    /// Does something to an endpoint of this node, asked for by `source`.
    ///
    /// # Errors
    /// When `source` has no right to, there is no such endpoint, or it is moving.
    pub fn manage(
        &mut self,
        source: &Address,
        key: Key,
        what: Manage,
        out: &mut Vec<Command<W>>,
    ) -> Result<(), CallError> {
        self.allows(source, key, Rights::MANAGE)?;
        if self.endpoints.get(&key).is_some_and(|it| !matches!(it.phase, Phase::Active)) {
            // Its permissions may be on their way to its next place already, or its calls on theirs to here.
            return Err(CallError::Busy { address: self.address(key) });
        }
        match what {
            Manage::Close => self.unbind(key, out),
            Manage::Permit(permit) => {
                self.sweep_permissions(key, out);
                let address = self.address(key);
                if let Some(endpoint) = self.endpoints.get_mut(&key)
                    && !endpoint.permissions.change(permit)
                {
                    return Err(CallError::Busy { address });
                }
            }
        }
        Ok(())
    }

    fn sweep_permissions(&mut self, key: Key, out: &mut Vec<Command<W>>) {
        let Some(Endpoint { permissions, sweep, .. }) = self.endpoints.get_mut(&key) else {
            return;
        };
        if !sweep.is_due(permissions.named().len(), MAX_GRANTS) {
            return;
        }
        let named = permissions.named().collect();
        for ended in self.ended_among(key, named, out) {
            if let Some(endpoint) = self.endpoints.get_mut(&key) {
                endpoint.permissions.change(Permit::Forget(ended));
            }
        }
    }
}
