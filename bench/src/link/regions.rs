//! Copies from a region of the other node to one of this.

use super::{BLOCK, LONG, each, noise};
use anyhow::Result;
use dvs_dvk::{Access, Dc, Endpoint, Region, RegionAddress};
use std::time::Instant;

const NAME: &str = "region";
/// Blocks of a region, and so of one copy.
const BLOCKS: usize = 256;
/// Copies of one round.
const COPIES: usize = 12;

/// Shares a region, and lets everybody read it who asks for its number.
pub(super) fn offer(dc: &Dc) -> Result<Endpoint> {
    let endpoint = dc.bind(NAME)?;
    let region = endpoint.share(BLOCKS * BLOCK)?;
    region.write(0, &noise().repeat(BLOCKS));
    endpoint.set_handler(move |message| {
        if region.grant(&message.source, Access::READ).is_ok() {
            message.reply(region.address().region.to_le_bytes().to_vec());
        }
    });
    Ok(endpoint)
}

/// A region here and one over there.
pub(super) struct Regions {
    client: Endpoint,
    own: Region,
    far: RegionAddress,
}

impl Regions {
    pub(super) fn new(dc: &Dc) -> Result<Regions> {
        let (client, endpoint) = (dc.endpoint()?, dc.resolve(NAME, LONG)?);
        let region = u64::from_le_bytes(client.call(&endpoint, Vec::new(), LONG)?[..].try_into()?);
        let own = client.share(BLOCKS * BLOCK)?;
        Ok(Regions { client, own, far: RegionAddress { endpoint, region, offset: 0 } })
    }

    /// Microseconds for each block.
    pub(super) fn copies(&self) -> Result<f64> {
        let start = Instant::now();
        for _ in 0..COPIES {
            self.client.copy(&self.far, &self.own.address(), self.own.len(), LONG)?;
        }
        Ok(each(start, COPIES * BLOCKS))
    }
}
