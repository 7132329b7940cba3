//! The Debian package and its systemd units, as an administrator and as an ordinary user meet them.

use crate::{COMMAND, Machines};
use anyhow::{Context, ensure};

/// Ends with 0 if a limit of memory holds.
const LIMITED: &str =
    "dvs run --nodes 1 --memory 32m -- dd if=/dev/zero of=/dev/null bs=100M count=1; [ $? = 137 ]";

pub(crate) fn install(machines: &mut Machines) -> anyhow::Result<String> {
    for guest in &mut machines.guests {
        guest
            .run("dpkg -i /dvs/dvs.deb && test -s /usr/share/man/man1/dvs-run.1.gz", COMMAND)?
            .good()?;
    }
    Ok(machines.home("dvs version")?.trim().to_owned())
}

pub(crate) fn system(machines: &mut Machines) -> anyhow::Result<String> {
    for line in [
        "dvs run -d --nodes 1 --name kept -- sleep 100000 && pgrep -x dvs-n1 >/tmp/daemon",
        "dpkg -i /dvs/dvs.deb && systemctl reload dvs && [ $(pgrep -x dvs-n1) != $(cat /tmp/daemon) ]",
        "dvs exec kept pgrep sleep",
        LIMITED,
        "systemctl stop dvs && ! pgrep -a '^dvs' && ! systemctl is-failed dvs",
        "systemctl start dvs && dvs rm kept && sync",
    ] {
        machines.home(line)?;
    }
    machines.all_linked()?;
    Ok("a container outlives an upgrade by reload; stopping leaves no process".to_owned())
}

/// All machines have the same host keys, one of which serves as the user's.
pub(crate) fn user(machines: &mut Machines) -> anyhow::Result<String> {
    let account = "useradd -m me && cd ~me && mkdir .ssh work && cp /etc/ssh/ssh_host_ed25519_key .ssh/id_ed25519 \
        && cp /etc/ssh/ssh_host_ed25519_key.pub .ssh/authorized_keys \
        && echo StrictHostKeyChecking no >.ssh/config && chown -R me: .";
    let as_user = |line: &str| {
        format!("runuser -u me -- env XDG_RUNTIME_DIR=/run/user/1000 sh -c 'cd ~/work && {line}'")
    };
    let linger = "loginctl enable-linger me && systemctl start user@1000";
    let [home, other, ..] = &mut machines.guests[..] else {
        anyhow::bail!("two machines are needed")
    };
    other.run(account, COMMAND)?.good()?;
    let add = as_user(&format!("dvs node add {}", other.address()));
    for line in [
        account,
        linger,
        // A plain login gets a scope by itself, also for a node that outlives its command.
        &as_user(&format!("ssh localhost cd work \\&\\& {LIMITED}")),
        &as_user(r#"ssh localhost dvs doctor | grep "^ok  cgroup delegation""#),
        &as_user("ssh localhost dvs node start"),
        &as_user(LIMITED),
        &as_user("dvs node stop --all"),
        &as_user(&format!("systemd-run --user --scope -p Delegate=yes {LIMITED}")),
        &as_user(&format!(
            "dvs node start --listen {}:7118 && dvs node stop --all",
            home.address()
        )),
        &as_user("systemctl --user start dvs"),
        &as_user(LIMITED),
        &as_user("dvs run -d --name later sleep 1000 && dvs update -m 32m later"),
        &as_user("dvs exec later dd if=/dev/zero of=/dev/null bs=100M count=1; [ $? = 137 ]"),
        &as_user("dvs rm -f later"),
    ] {
        home.run(line, COMMAND)?.good().context(line.to_owned())?;
    }
    let refused = home.run(&add, COMMAND)?;
    ensure!(refused.status == 125 && refused.text.contains("enable-linger me"), "{refused:?}");
    other.run(linger, COMMAND)?.good()?;
    home.run(&add, COMMAND)?.good()?;
    let there = home
        .run(
            &as_user(
                r#"dvs run --nodes 2 --place spread --stats sh -c "uname -r; true" 2>&1 | cat"#,
            ),
            COMMAND,
        )?
        .good()?;
    ensure!(
        crate::without_statistics(&there) == other.run("uname -r", COMMAND)?.good()?,
        "it ran on {there}"
    );
    other.run(&as_user("dvs node stop --all"), COMMAND)?.good()?;
    home.run(&as_user(r#"systemctl --user stop dvs && ! pgrep -a -u me "^dvs""#), COMMAND)?
        .good()?;
    Ok("limits hold without root; a node that was added over ssh outlives the login".to_owned())
}
