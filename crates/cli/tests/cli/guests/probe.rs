//! A native guest for the tests. It prints `ok`, or the error of the operation that its arguments name.

use dvs_native::{OpenMode, System};
use std::io::{self, Read, Write};

fn main() -> io::Result<()> {
    let system = System::attach()?;
    let words: Vec<String> = std::env::args().skip(1).collect();
    let result = match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["read", path] => {
            system.open(path).and_then(|mut file| file.read_to_end(&mut Vec::new())).map(drop)
        }
        ["store", path] => system.open_with(path, OpenMode::Create).and_then(|mut file| {
            io::copy(&mut io::stdin(), &mut file)?;
            file.sync()
        }),
        ["loopback"] => system.listen(80).and_then(|listener| {
            system.connect("localhost", 80)?.write_all(b"hello ")?;
            io::copy(&mut listener.accept()?, &mut io::stdout()).map(drop)
        }),
        ["linux"] => {
            let attempts = [
                std::fs::File::open("/etc/passwd").map(drop),
                std::fs::metadata("/").map(drop),
                std::net::TcpListener::bind("127.0.0.1:0").map(drop),
                std::process::Command::new("/bin/true").status().map(drop),
            ];
            let is_refused = |it: &io::Result<()>| {
                it.as_ref().is_err_and(|it| it.kind() == io::ErrorKind::Unsupported)
            };
            if attempts.iter().all(is_refused) {
                Ok(())
            } else {
                Err(io::Error::other(format!("{attempts:?}")))
            }
        }
        ["resolve", name] => system
            .dvk()
            .resolve(name, std::time::Duration::from_millis(200))
            .map(drop)
            .map_err(io::Error::other),
        ["fill"] => {
            std::hint::black_box(vec![1_u8; 1 << 30]);
            Ok(())
        }
        _ => std::process::exit(9),
    };
    println!("{}", result.map_or_else(|error| format!("{:?}", error.kind()), |()| "ok".into()));
    Ok(())
}
