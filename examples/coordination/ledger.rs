//! A replicated state machine on a DVK group. Every replica applies the same deposits in the same order.
//!
//! `ledger NAME` runs a replica, which also makes deposits. `ledger --close` makes all replicas print their state.

use dvs_dvk::coordination::{Client, Delivery, Error, Group};
use serde::{Deserialize, Serialize};
use std::time::Duration;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const TTL: Duration = Duration::from_secs(5);
const IDLE: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct Ledger {
    balance: u64,
    /// Depends on the order of the deposits.
    checksum: u64,
}

impl Ledger {
    fn deposit(self, amount: u64) -> Ledger {
        Ledger { balance: self.balance + amount, checksum: self.checksum.wrapping_mul(31) ^ amount }
    }
}

#[derive(Serialize, Deserialize)]
enum Message {
    Deposit(u64),
    /// The state at a view, for the replicas that have none yet.
    State {
        view: u64,
        ledger: Ledger,
    },
    Close,
}

fn send(group: &Group, message: &Message) -> Result<()> {
    group.multicast(postcard::to_stdvec(message)?)?;
    Ok(())
}

/// Obtains the state from an older replica, and applies the deposits that were ordered meanwhile.
fn catch_up(group: &Group) -> Result<Ledger> {
    let (mut views, mut deposits) = (Vec::new(), Vec::new());
    loop {
        match group.receive(Duration::MAX)? {
            Delivery::View { revision, members } if members[0] == group.id() => {
                send(group, &Message::State { view: revision, ledger: Ledger::default() })?;
                views.push(revision);
            }
            Delivery::View { revision, .. } => views.push(revision),
            Delivery::Message { revision, data, .. } => match postcard::from_bytes(&data)? {
                Message::Deposit(amount) => deposits.push((revision, amount)),
                Message::State { view, ledger } if views.contains(&view) => {
                    let later = deposits.iter().filter(|(revision, _)| *revision > view);
                    return Ok(later.fold(ledger, |ledger, (_, amount)| ledger.deposit(*amount)));
                }
                Message::State { .. } => {}
                Message::Close => return Err("the ledger is closed".into()),
            },
        }
    }
}

fn main() -> Result<()> {
    let name = std::env::args().nth(1).ok_or("usage: ledger NAME | ledger --close")?;
    let dc = dvs_dvk::attach("/dev/dvk")?;
    let group = Client::new(&dc)?.join("ledger", TTL)?;
    if name == "--close" {
        return send(&group, &Message::Close);
    }
    let mut ledger = catch_up(&group)?;
    let deposit = Message::Deposit(std::process::id().into());
    send(&group, &deposit)?;
    println!("{name} starts at balance {}", ledger.balance);
    loop {
        match group.receive(IDLE) {
            Ok(Delivery::View { revision, members }) => {
                println!("{name} sees {} replicas", members.len());
                send(&group, &Message::State { view: revision, ledger })?;
            }
            Ok(Delivery::Message { data, .. }) => match postcard::from_bytes(&data)? {
                Message::Deposit(amount) => ledger = ledger.deposit(amount),
                Message::State { .. } => {}
                Message::Close => break,
            },
            Err(Error::TimedOut) => send(&group, &deposit)?,
            Err(error) => return Err(error.into()),
        }
    }
    println!("{name} ends with {ledger:?}");
    Ok(())
}
