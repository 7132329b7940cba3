//! Asking a server that may be restarted at any moment, and registering with its successor.

use super::{Member, Unreachable};
use crate::messages::{Answer, Ask, Holding};

/// How many restarts of the server one request outlasts.
const MAX_RESTARTS: usize = 8;

impl Member {
    /// Asks the server, and notes what it grants.
    pub(super) fn ask(&self, ask: &Ask) -> Result<Answer, Unreachable> {
        // A restart can cost two rounds: the old server's answer, and the new one's before it has spoken.
        for _ in 0..=2 * MAX_RESTARTS {
            let asked = self.claims.lock().unwrap().holdings.incarnation();
            match self.transport.ask(ask)? {
                Answer::Again => {}
                Answer::Done if !self.claims.lock().unwrap().holdings.granted(asked, ask) => {}
                answer => return Ok(answer),
            }
        }
        Err(Unreachable)
    }

    /// Tells a restarted server all that this node has.
    pub(super) fn register(&self, incarnation: u16) -> Result<(), Unreachable> {
        let held = self.claims.lock().unwrap().holdings.register(incarnation);
        let Some(mut held) = held else { return Ok(()) };
        self.listeners.lock().unwrap().forget_all();
        held.extend(self.routes.lock().unwrap().register(incarnation));
        held.push(Holding::End);
        for holding in held {
            // Any other answer says that this server has a successor, too.
            if self.transport.ask(&Ask::Register(incarnation, holding))? != Answer::Done {
                break;
            }
        }
        Ok(())
    }
}
