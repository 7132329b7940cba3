//! What the links of a node's shims carry counts as the node's own traffic. Pure.

use dvs_api::protocol::LinkInfo;
use dvs_runtime::counter::Counter;
use std::collections::BTreeMap;

/// See the module.
#[derive(Default)]
pub(super) struct Traffic {
    /// The last figures, by container and peer.
    running: BTreeMap<u64, BTreeMap<u16, LinkInfo>>,
    /// Sums over containers that have ended, by peer.
    past: BTreeMap<u16, LinkInfo>,
    /// The exported totals by peer. A link's own figures start again when the peer restarts.
    totals: BTreeMap<u16, [Counter; 6]>,
}

impl Traffic {
    /// A container's shim has told its figures.
    pub(super) fn told(&mut self, container: u64, links: Vec<LinkInfo>) {
        let known = self.running.entry(container).or_default();
        known.values_mut().for_each(|link| link.waiting_bytes = 0);
        known.extend(links.into_iter().map(|link| (link.node, link)));
    }

    /// A container has ended.
    pub(super) fn ended(&mut self, container: u64) {
        for (node, link) in self.running.remove(&container).unwrap_or_default() {
            let link = LinkInfo { waiting_bytes: 0, ..link };
            self.past.entry(node).and_modify(|sum| add(sum, &link)).or_insert(link);
        }
    }

    /// Adds all of it to the figures of the daemon's own link.
    pub(super) fn add_to(&mut self, link: &mut LinkInfo) {
        for links in self.running.values().chain([&self.past]) {
            if let Some(more) = links.get(&link.node) {
                add(link, more);
            }
        }
        let LinkInfo {
            node, connections, sent, sent_bytes, received, received_bytes, resent, ..
        } = link;
        let figures = [connections, sent, sent_bytes, received, received_bytes, resent];
        for (figure, total) in figures.into_iter().zip(self.totals.entry(*node).or_default()) {
            *figure = total.observe(*figure);
        }
    }
}

fn add(sum: &mut LinkInfo, more: &LinkInfo) {
    sum.sent += more.sent;
    sum.sent_bytes += more.sent_bytes;
    sum.received += more.received;
    sum.received_bytes += more.received_bytes;
    sum.resent += more.resent;
    sum.waiting_bytes += more.waiting_bytes;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_do_not_go_back_when_containers_end() {
        let link = |node, sent| LinkInfo { node, sent, waiting_bytes: 1, ..LinkInfo::default() };
        let sum = |traffic: &mut Traffic| {
            let mut own = link(2, 1);
            traffic.add_to(&mut own);
            (own.sent, own.waiting_bytes)
        };
        let mut traffic = Traffic::default();
        traffic.told(7, vec![link(2, 5), link(3, 9)]);
        traffic.told(7, vec![link(2, 10)]);
        traffic.told(8, vec![link(2, 100)]);
        assert_eq!(sum(&mut traffic), (111, 3));
        traffic.ended(7);
        traffic.ended(8);
        assert_eq!(sum(&mut traffic), (111, 1));
        let mut restarted = link(2, 0);
        traffic.add_to(&mut restarted);
        assert_eq!(restarted.sent, 111);
    }
}
