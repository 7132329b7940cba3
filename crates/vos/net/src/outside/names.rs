//! The DC's name server: it knows the DC's own host and its neighbours, and has the host's resolvers answer all the rest,
//! also those that listen on the host's own loopback, where no program of the DC can ask them.
//!
//! A question is read only as far as its name and type (RFC 1035); anything unusual is passed on.

use super::neighbours::ipv6_of;
use dvs_container::network::NAME_SERVER;
use dvs_sys::inet::LOCAL_DOMAIN;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};

/// The port of name servers.
pub const PORT: u16 = 53;
/// How long an own answer may be kept, seconds.
const KEPT: u32 = 60;
const HEADER: usize = 12;
const ADDRESS_OF: u16 = 1;
/// AAAA (RFC 3596).
const IPV6_ADDRESS_OF: u16 = 28;
const INTERNET: u16 = 1;
const CNAME: u16 = 5;
const ANY: u16 = 255;
const NXDOMAIN: u8 = 3;

/// The name servers that a `resolv.conf` lists, in order (resolv.conf(5)).
#[must_use]
pub fn servers(resolver: &str) -> Vec<SocketAddr> {
    let addresses = resolver.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let word = words.next().filter(|word| *word == "nameserver").and_then(|_| words.next())?;
        server_address(word.split(['#', ';']).next()?)
    });
    addresses.collect()
}

/// Parses `ADDRESS` or `ADDRESS%ZONE`, where the zone is an interface's name or index (RFC 4007).
fn server_address(word: &str) -> Option<SocketAddr> {
    let Some((address, zone)) = word.split_once('%') else {
        return Some(SocketAddr::new(word.parse().ok()?, PORT));
    };
    let scope = dvs_sys::netdevice::index_of(zone).or_else(|| zone.parse().ok())?;
    Some(SocketAddrV6::new(address.parse().ok()?, PORT, 0, scope).into())
}

/// For which of the host's resolvers an address stands. Each has its own, so that a program's library goes from one to
/// the next as it does on the host; it asks three at most (`MAXNS`).
pub(super) fn index(address: IpAddr) -> Option<usize> {
    (0..3).position(|index| address == Ipv4Addr::from_bits(NAME_SERVER.to_bits() + index))
}

/// Where the host reaches an address outside: for the DC's name server one of the host's resolvers, the
/// next with each attempt; `None` for another port of the name server.
pub(super) fn real(to: SocketAddr, attempt: usize) -> Option<SocketAddr> {
    let Some(index) = index(to.ip()) else { return Some(to) };
    let servers = servers(&dvs_sys::text::read("/etc/resolv.conf").unwrap_or_default());
    let listed = (index + attempt).checked_rem(servers.len()).map(|next| servers[next]);
    (to.port() == PORT).then(|| listed.unwrap_or((Ipv4Addr::LOCALHOST, PORT).into()))
}

/// The answer to a question about a host that is known here (`find` is given the name in small letters); `None`: it is
/// about something else.
#[must_use]
pub fn own_answer(question: &[u8], find: impl FnOnce(&str) -> Option<Ipv4Addr>) -> Option<Vec<u8>> {
    let header = question.first_chunk::<HEADER>()?;
    // One question, of the standard kind, not an answer.
    if header[2] & 0xf8 != 0 || header[4..6] != [0, 1] {
        return None;
    }
    let mut rest = question.get(HEADER..)?;
    let mut name = String::new();
    loop {
        let (length, more) = rest.split_first()?;
        let length = usize::from(*length);
        if length == 0 {
            rest = more;
            break;
        }
        // Longer ones are references, which a question has none of.
        let label = more.get(..length).filter(|_| length < 64)?;
        name.push_str(&String::from_utf8_lossy(label).to_ascii_lowercase());
        name.push('.');
        rest = more.get(length..)?;
    }
    let [kind @ .., class_high, class_low] = rest.first_chunk::<4>()?;
    if u16::from_be_bytes([*class_high, *class_low]) != INTERNET {
        return None;
    }
    let name = name.trim_end_matches('.');
    let short = name.strip_suffix(LOCAL_DOMAIN).and_then(|name| name.strip_suffix('.'));
    let address = find(short.unwrap_or(name));
    let name_end = question.len() - rest.len();
    let mut answer = question.get(..name_end + 4)?.to_vec();
    // An answer, with authority; the wish for recursion is given back.
    answer[2] = 0x84 | header[2] & 1;
    answer[3] = 0x80;
    answer[6..HEADER].fill(0);
    let Some(address) = address else {
        answer[3] |= NXDOMAIN;
        return short.map(|_| answer);
    };
    let found = match u16::from_be_bytes(*kind) {
        ADDRESS_OF | ANY => Some((ADDRESS_OF, address.octets().to_vec())),
        IPV6_ADDRESS_OF => ipv6_of(address).map(|it| (IPV6_ADDRESS_OF, it.octets().to_vec())),
        _ => None,
    };
    if let Some((kind, data)) = found {
        let mut owner = HEADER;
        if short.is_some() {
            // Programs get the name without the search domain as the canonical one.
            let labels = question.get(HEADER..name_end.checked_sub(LOCAL_DOMAIN.len() + 2)?)?;
            owner = push_record(&mut answer, owner, CNAME, &[labels, &[0]].concat());
        }
        push_record(&mut answer, owner, kind, &data);
    }
    Some(answer)
}

/// Appends a record for the name at offset `owner`, and returns the offset of its data.
fn push_record(answer: &mut Vec<u8>, owner: usize, kind: u16, data: &[u8]) -> usize {
    answer[7] += 1;
    answer.extend([0xc000 | owner as u16, kind, INTERNET].into_iter().flat_map(u16::to_be_bytes));
    answer.extend_from_slice(&KEPT.to_be_bytes());
    answer.extend_from_slice(&(data.len() as u16).to_be_bytes());
    answer.extend_from_slice(data);
    answer.len() - data.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question(name: &str, kind: u16) -> Vec<u8> {
        let mut bytes = vec![7, 9, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in name.split('.') {
            bytes.push(label.len() as u8);
            bytes.extend_from_slice(label.as_bytes());
        }
        bytes.push(0);
        bytes.extend_from_slice(&kind.to_be_bytes());
        bytes.extend_from_slice(&INTERNET.to_be_bytes());
        bytes
    }

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

    fn web(name: &str) -> Option<Ipv4Addr> {
        (name == "web").then_some(ADDRESS)
    }

    #[test]
    fn known_hosts_are_answered_and_nothing_else() {
        let answer = own_answer(&question("Web", ADDRESS_OF), web).unwrap();
        assert_eq!(answer[..4], [7, 9, 0x85, 0x80]);
        assert_eq!(answer[6..8], [0, 1]);
        assert_eq!(answer[answer.len() - 4..], ADDRESS.octets());
        // Of another type it has none, which is an answer, too.
        let none = own_answer(&question("web", 28), web).unwrap();
        assert_eq!((none.len(), none[7]), (question("web", 28).len(), 0));
        assert_eq!(own_answer(&question("web.example", ADDRESS_OF), web), None);
        assert_eq!(own_answer(&question("other", ADDRESS_OF), web), None);
    }

    #[test]
    fn a_neighbour_has_an_address_of_ipv6_too() {
        let neighbour = |_: &str| Some(Ipv4Addr::new(10, 78, 1, 2));
        let answer = own_answer(&question("db", IPV6_ADDRESS_OF), neighbour).unwrap();
        let expected: std::net::Ipv6Addr = "64:ff9b:1::a4e:102".parse().unwrap();
        let record = [&[0, 28, 0, 1, 0, 0, 0, 60, 0, 16][..], &expected.octets()].concat();
        assert!(answer[7] == 1 && answer.ends_with(&record), "{answer:?}");
    }

    #[test]
    fn what_is_no_question_is_passed_on() {
        let right = question("web", ADDRESS_OF);
        for length in 0..right.len() {
            assert_eq!(own_answer(&right[..length], web), None, "cut to {length}");
        }
        for (at, value) in [(2, 0x80), (5, 2), (HEADER, 0xc0), (HEADER, 255)] {
            let mut other = right.clone();
            other[at] = value;
            assert_eq!(own_answer(&other, web), None, "{value} at {at}");
        }
    }

    #[test]
    fn resolvers_are_read_as_the_library_does() {
        let text = "# x\nnameserver 127.0.0.53\nsearch a\n nameserver ::1 \nnameserver x\noptions";
        let expected: Vec<SocketAddr> =
            vec!["127.0.0.53:53".parse().unwrap(), "[::1]:53".parse().unwrap()];
        assert_eq!(servers(text), expected);
    }

    #[test]
    fn a_resolver_may_have_a_zone() {
        let expected: SocketAddr = "[fe80::1%1]:53".parse().unwrap();
        assert_eq!(servers("nameserver fe80::1%lo\nnameserver fe80::1%1#router"), [expected; 2]);
    }

    #[test]
    fn the_local_domain_is_never_forwarded() {
        let answer = own_answer(&question("web.dvs.internal", ADDRESS_OF), web).unwrap();
        assert!(answer[7] == 2 && answer.ends_with(&ADDRESS.octets()), "{answer:?}");
        let answer = own_answer(&question("other.dvs.internal", ADDRESS_OF), web).unwrap();
        assert_eq!((answer[3] & 0xf, answer[7]), (NXDOMAIN, 0));
    }
}
