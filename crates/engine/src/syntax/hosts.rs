//! Further entries of `/etc/hosts`.

use dvs_api::Failure;
use std::net::IpAddr;

/// A name and its address. `None` stands for the address of the caller's host.
pub type HostEntry = (String, Option<IpAddr>);

/// Parses `NAME:IP[,IP...]` or `NAME=IP[,IP...]`.
pub fn entries(word: &str) -> Result<Vec<HostEntry>, Failure> {
    let invalid =
        || Failure::new(format!("--add-host {word}: write NAME:IP, such as db:192.0.2.7"));
    let is_name = |name: &str| {
        !name.is_empty() && name.chars().all(|it| it.is_alphanumeric() || "._- ".contains(it))
    };
    let (name, addresses) =
        word.split_once(['=', ':']).filter(|(name, _)| is_name(name)).ok_or_else(invalid)?;
    let entry = |address: &str| match address.trim_matches([' ', '[', ']']) {
        "host-gateway" => Ok((name.to_owned(), None)),
        address => Ok((name.to_owned(), Some(address.parse().map_err(|_| invalid())?))),
    };
    addresses.split(',').map(entry).collect()
}
