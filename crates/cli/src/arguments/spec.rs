//! Turns the arguments of `dvs run` into the engine's [`RunSpec`].

use super::containers::LifeArguments;
use super::{ProgramArguments, RunArguments};
use crate::failure::Failure;
use dvs_api::error::reason;
use dvs_engine::spec::{HealthSpec, HealthTest, Mode, ProgramSpec, RunSpec};
use dvs_engine::syntax::{self, mounts};
use std::path::Path;

impl ProgramArguments {
    pub(crate) fn spec(&self) -> ProgramSpec {
        ProgramSpec {
            interactive: self.interactive,
            tty: self.tty,
            env: self.env.clone(),
            env_files: self.env_file.clone(),
            workdir: self.workdir.clone(),
            user: self.user.clone(),
        }
    }
}

impl RunArguments {
    pub(crate) fn spec(&self) -> Result<RunSpec, Failure> {
        let (mut spec, life, resources) = (self.parsed_options(), &self.life, &self.resources);
        spec.volumes =
            self.volume.iter().map(|word| mounts::volume(word)).collect::<Result<_, _>>()?;
        spec.limits.pids = self.pids.and_then(|pids| u32::try_from(pids).ok()).filter(|it| *it > 0);
        spec.limits.view = resources.view;
        spec.labels = life.labels()?;
        let texts: [(&str, &[String]); 18] = [
            ("publish", &self.publish),
            ("add-host", &self.sandbox.add_host),
            ("secret", &self.sandbox.secret),
            ("config", &self.sandbox.config),
            ("ulimit", &life.ulimit),
            ("restart", std::slice::from_ref(&life.restart)),
            ("stop-signal", life.stop_signal.as_slice()),
            ("cpus", self.cpus.as_slice()),
            ("memory", self.memory.as_slice()),
            ("total-cpus", resources.total_cpus.as_slice()),
            ("total-memory", resources.total_memory.as_slice()),
            ("total-pids", resources.total_pids.as_slice()),
            ("cpu-shares", resources.cpu_shares.as_slice()),
            ("checkpoint-every", life.checkpoint_every.as_slice()),
            ("health-interval", life.health_interval.as_slice()),
            ("health-timeout", life.health_timeout.as_slice()),
            ("health-start-period", life.health_start_period.as_slice()),
            ("health-start-interval", life.health_start_interval.as_slice()),
        ];
        for (name, values) in texts {
            values.iter().try_for_each(|value| spec.set((name, Some(value))))?;
        }
        Ok(spec)
    }

    /// The options that clap has parsed completely.
    fn parsed_options(&self) -> RunSpec {
        let RunArguments { life, sandbox, guest, .. } = self;
        let test = life.health_cmd.clone().map(HealthTest::Shell);
        RunSpec {
            mode: match life.detach_keys {
                _ if life.detach => Mode::Detached,
                Some(_) => Mode::Attached,
                None => Mode::Foreground,
            },
            name: self.name.clone(),
            hostname: self.hostname.clone(),
            image: (self.image != Path::new("host")).then(|| self.image.clone()),
            pull: self.pull.unwrap_or_default(),
            layers: self.layer.clone(),
            command: self.command.clone(),
            entrypoint: life.entrypoint.clone(),
            program: self.program.spec(),
            program_is_init: life.init == Some(false),
            mounts: sandbox.mount.clone(),
            tmpfs: sandbox.tmpfs.clone(),
            shm_size: sandbox.shm_size,
            home: self.home,
            isolated: self.isolated,
            read_only: sandbox.read_only,
            file_server: sandbox.file_server,
            cap_drop: sandbox.cap_drop.clone(),
            cap_add: sandbox.cap_add.clone(),
            subordinate_ids: self.subordinate_ids,
            networks: self.network.clone(),
            network_aliases: self.network_alias.clone(),
            publish_all: self.publish_all,
            publish_everywhere: self.publish_everywhere,
            trusted_network: self.trusted_network,
            nodes: self.nodes,
            on: self.on.clone(),
            hosts: self.hosts.clone(),
            place: self.place,
            no_balance: self.no_balance,
            retry_lost: self.retry_lost,
            vos: guest.vos.unwrap_or_default(),
            instances: guest.instances,
            kernel: guest.kernel.clone(),
            disks: guest.disk.clone(),
            remove_at_end: life.rm,
            copies: life.copies,
            min_copies: life.min_copies,
            rollback: life.rollback,
            stop_timeout: life.stop_timeout,
            log_options: life.log_opt.clone(),
            health: HealthSpec {
                test: test.or(life.no_healthcheck.then_some(HealthTest::Disabled)),
                retries: life.health_retries,
                ..HealthSpec::default()
            },
            ..RunSpec::default()
        }
    }
}

impl LifeArguments {
    /// `--label-file`, then `--label`.
    pub(crate) fn labels(&self) -> Result<Vec<(String, String)>, Failure> {
        let mut labels = Vec::new();
        for path in &self.label_file {
            let text = std::fs::File::open(path).and_then(dvs_engine::text_file::read_text);
            let text = text.map_err(|error| {
                Failure::new(format!("--label-file {}: {}", path.display(), reason(&error)))
            })?;
            let lines = text
                .lines()
                .map(str::trim)
                .filter(|line| !line.is_empty() && !line.starts_with('#'));
            labels.extend(lines.map(syntax::label));
        }
        labels.into_iter().chain(self.label.iter().map(|word| syntax::label(word))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args, FromArgMatches};

    /// A flag that only one of the two ways knows would be lost or refused in a service.
    #[test]
    fn flags_and_named_options_give_the_same_spec() {
        let line = "--detach --name=n --hostname=h --label=a=b --image=box --pull=never --entrypoint=e --interactive \
            --tty --env=A=1 --workdir=/w --user=7 --ulimit=core=0 --volume=v:/v:ro --mount=dst=/m --tmpfs=/t \
            --shm-size=1m --home=cow --isolated --read-only --file-server --cap-drop=ALL --cap-add=KILL,CHOWN \
            --subordinate-ids=false --network=net --network-alias=al --publish=1:2 --publish-all --publish-everywhere \
            --trusted-network=10.0.0.0/8 --add-host=x:host-gateway --nodes=2:3 --place=spread --no-balance --cpus=1 \
            --memory=1g --pids=9 --total-cpus=2 --total-memory=2g --total-pids=8 --cpu-shares=7 --view=dc --vos=uml \
            --instances=2 --kernel=k --disk=d:1g --restart=always --copies=3 --min-copies=2 --stop-signal=INT \
            --stop-timeout=4 --log-opt=max-file=2 --init --health-cmd=c --health-interval=1s --health-timeout=2s --health-retries=5 \
            --health-start-period=3s --health-start-interval=4s --retry-lost=2 --checkpoint-every=9s --rollback -- true";
        let grammar = RunArguments::augment_args(clap::Command::new("run").no_binary_name(true));
        let lines =
            [line, "--detach --init=false --no-healthcheck --secret=s --config=c,uid=1 -- true"];
        for line in lines {
            let words = Vec::from_iter(line.split_whitespace().map(String::from));
            let arguments =
                RunArguments::from_arg_matches(&grammar.clone().get_matches_from(&words));
            assert_eq!(arguments.unwrap().spec().unwrap(), RunSpec::from_words(&words).unwrap());
        }
        for flag in crate::services::flags::offered().map(|it| it.0).filter(|it| *it != "env-file")
        {
            assert!(lines.iter().any(|line| line.contains(&format!("--{flag}"))), "{flag}");
        }
    }
}
