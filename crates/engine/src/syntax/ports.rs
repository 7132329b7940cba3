//! Published ports, as docker writes them.

use dvs_api::Failure;
use dvs_api::protocol::{Protocol, Publish};
use std::net::IpAddr;

/// Parses `PORT[/PROTOCOL]`.
pub fn port(word: &str) -> Result<(u16, Protocol), Failure> {
    let (text, protocol) = protocol(word, word)?;
    Ok((number(text, word)?, protocol))
}

/// One `--publish`: `[IP:][HOSTPORT:]PORT[/PROTOCOL]`, where ports may be ranges.
///
/// # Errors
/// What is wrong with it.
pub fn publish(word: &str) -> Result<Vec<Publish>, Failure> {
    let (ports, protocol) = protocol(word, word)?;
    let (rest, inside) = match ports.rsplit_once(':') {
        Some((rest, inside)) => (Some(rest), inside),
        None => (None, ports),
    };
    let (address, host) = match rest {
        None => (None, ""),
        Some(rest) => match rest.rsplit_once(':') {
            Some((address, host)) => (Some(address), host),
            None => (None, rest),
        },
    };
    let address = address.filter(|address| !address.is_empty()).map(|text| {
        let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
        let parsed = bare.unwrap_or(text).parse::<IpAddr>();
        parsed.map_err(|_| wrong(word, &format!("'{text}' is not an IP address")))
    });
    let address = address.transpose()?;
    let inside = range(inside, word)?;
    if inside.0 == 0 {
        return Err(wrong(word, "the container's port cannot be 0"));
    }
    let count = inside.1 - inside.0;
    let one = |host: (u16, u16), port: u16| Publish { address, host, port, protocol };
    if host.is_empty() || host == "0" {
        return Ok((inside.0..=inside.1).map(|port| one((0, 0), port)).collect());
    }
    let host = range(host, word)?;
    if count == 0 {
        // Any free one of the range, as docker has it.
        return Ok(vec![one(host, inside.0)]);
    }
    if host.1 - host.0 != count {
        return Err(wrong(word, "both ranges must have the same length"));
    }
    let pairs = (host.0..=host.1).zip(inside.0..=inside.1);
    Ok(pairs.map(|(host, port)| one((host, host), port)).collect())
}

fn wrong(word: &str, what: &str) -> Failure {
    Failure::new(format!(
        "--publish {word}: {what}; write [IP:]HOSTPORT:PORT[/udp], such as 8080:80, 127.0.0.1:8080:80 or 53:53/udp"
    ))
}

fn protocol<'a>(text: &'a str, word: &str) -> Result<(&'a str, Protocol), Failure> {
    match text.split_once('/') {
        None => Ok((text, Protocol::Tcp)),
        Some((text, name)) if name.eq_ignore_ascii_case("tcp") => Ok((text, Protocol::Tcp)),
        Some((text, name)) if name.eq_ignore_ascii_case("udp") => Ok((text, Protocol::Udp)),
        Some((_, name)) => Err(wrong(word, &format!("'{name}' is not tcp or udp"))),
    }
}

fn range(text: &str, word: &str) -> Result<(u16, u16), Failure> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (number(first, word)?, number(last, word)?);
    if first > last {
        Err(wrong(word, "a range begins with its lower port"))
    } else {
        Ok((first, last))
    }
}

fn number(text: &str, word: &str) -> Result<u16, Failure> {
    text.parse().map_err(|_| wrong(word, &format!("'{text}' is not a valid port")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Address, ports of the host, port inside, protocol.
    fn shown(word: &str) -> Vec<String> {
        let one = |publish: &Publish| {
            let Publish { address, host, port, protocol } = publish;
            let address = address.map_or_else(|| "*".to_owned(), |address| address.to_string());
            format!("{address} {}-{} {port}/{protocol}", host.0, host.1)
        };
        publish(word).unwrap().iter().map(one).collect()
    }

    #[test]
    fn dockers_forms_are_taken() {
        for (word, expected) in [
            ("80", "* 0-0 80/tcp"),
            ("8080:80", "* 8080-8080 80/tcp"),
            ("0:80", "* 0-0 80/tcp"),
            ("53:53/udp", "* 53-53 53/udp"),
            ("8080:80/TCP", "* 8080-8080 80/tcp"),
            ("127.0.0.1:8080:80", "127.0.0.1 8080-8080 80/tcp"),
            ("127.0.0.1::80", "127.0.0.1 0-0 80/tcp"),
            ("0.0.0.0:8080:80", "0.0.0.0 8080-8080 80/tcp"),
            ("[::1]:8080:80", "::1 8080-8080 80/tcp"),
            ("8000-8010:80", "* 8000-8010 80/tcp"),
        ] {
            assert_eq!(shown(word), [expected], "{word}");
        }
        assert_eq!(shown("8000-8001:80-81"), ["* 8000-8000 80/tcp", "* 8001-8001 81/tcp"]);
        assert_eq!(shown("80-81/udp"), ["* 0-0 80/udp", "* 0-0 81/udp"]);
    }

    #[test]
    fn mistakes_are_named() {
        for (word, expected) in [
            ("", "'' is not a valid port"),
            ("x:80", "'x' is not a valid port"),
            ("80:", "'' is not a valid port"),
            ("80:0", "the container's port cannot be 0"),
            ("70000:80", "'70000' is not a valid port"),
            ("80:80/sctp", "'sctp' is not tcp or udp"),
            ("host:80:80", "'host' is not an IP address"),
            ("90-80:80", "a range begins with its lower port"),
            ("8000-8002:80-81", "both ranges must have the same length"),
        ] {
            let message = publish(word).unwrap_err().message;
            assert!(message.starts_with(&format!("--publish {word}: {expected}")), "{message}");
        }
    }
}
