//! Exec sessions. They exist in the server's memory only.

use super::create::{caller, console_size};
use super::lifecycle::start_failure;
use super::program::{self, Program, copy_input};
use crate::http::{Framing, Problem, Reply, Request, Result};
use crate::{Api, fields, long_id};
use bollard_stubs::models::{ExecConfig, ExecStartConfig};
use dvs_api::Failure;
use dvs_api::manage::{ContainerState, UNSEEN_TERMINAL};
use dvs_api::protocol::{self, EXIT_CANNOT_EXECUTE, EXIT_DVS, ProgramOptions, WindowSize};
use dvs_api::sync::lock;
use dvs_engine::line::{Line, ticket};
use dvs_engine::spec::ProgramSpec;
use serde_json::json;
use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

/// Beyond this, the oldest session that does not run is forgotten.
const MAX_SESSIONS: usize = 1024;

#[derive(Default)]
pub(crate) struct Sessions(Mutex<VecDeque<Arc<Session>>>);

struct Session {
    id: String,
    container: String,
    config: ExecConfig,
    program: ProgramOptions,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_started: bool,
    exit: Option<u8>,
    /// The last size that the client has asked for.
    size: Option<WindowSize>,
    /// While the program runs.
    terminal: Option<OwnedFd>,
}

impl Sessions {
    fn add(&self, session: Session) -> Result<()> {
        let mut all = lock(&self.0);
        if all.len() >= MAX_SESSIONS {
            let oldest = all.iter().position(|it| !it.is_running());
            all.remove(oldest.ok_or_else(|| {
                Problem::unavailable(format!(
                    "{MAX_SESSIONS} execs run, which is the limit; end some"
                ))
            })?);
        }
        all.push_back(Arc::new(session));
        Ok(())
    }

    fn get(&self, id: &str) -> Result<Arc<Session>> {
        lock(&self.0)
            .iter()
            .find(|it| it.id == id)
            .cloned()
            .ok_or_else(|| Problem::no_such("exec instance", id))
    }
}

impl Session {
    fn is_running(&self) -> bool {
        let state = lock(&self.state);
        state.is_started && state.exit.is_none()
    }

    fn has_terminal(&self) -> bool {
        self.config.tty == Some(true)
    }

    fn launch(
        &self,
        line: Line,
        container: String,
        has_input: bool,
    ) -> std::result::Result<Program, Failure> {
        let size = lock(&self.state).size;
        let terminal = self.has_terminal().then(|| size.unwrap_or(UNSEEN_TERMINAL));
        let request = protocol::Request::Exec(
            container,
            Box::new(ProgramOptions { terminal, ..self.program.clone() }),
            ticket(),
        );
        let program = Program::start(line, request, self.has_terminal(), has_input)
            .inspect_err(|it| self.finish(it.exit.max(EXIT_CANNOT_EXECUTE)))?;
        let mut state = lock(&self.state);
        state.terminal = program
            .input
            .as_ref()
            .filter(|_| self.has_terminal())
            .and_then(|it| it.try_clone().ok());
        // A resize may have come during the start. The terminal is gone if the program has exited already.
        let _ = state
            .terminal
            .as_ref()
            .zip(state.size)
            .map(|(terminal, size)| program::resize(terminal, size));
        Ok(program)
    }

    /// The program goes on without its client, as under Docker.
    fn follow(&self, program: Program, take: &mut dyn FnMut(u8, &[u8])) {
        let code = program.follow(take, &|| false).unwrap_or_else(|problem| {
            take(2, format!("dvs: {}\n", problem.message).as_bytes());
            EXIT_DVS
        });
        self.finish(code);
    }

    fn finish(&self, code: u8) {
        let mut state = lock(&self.state);
        (state.exit, state.terminal) = (Some(code), None);
    }
}

/// A connection for an exec, and what its request calls the container.
fn connect(api: &Api, word: &str) -> Result<(super::Container, Line)> {
    let container = api.container(word)?;
    container.check_running()?;
    if container.details.state != ContainerState::Running {
        return Err(Problem::conflict(format!(
            "container {} is {}; wait until it runs",
            container.name(),
            container.details.state.word()
        )));
    }
    let line = Line::found(
        &api.engine,
        container.name(),
        api.local_home(&container, "exec")?,
        container.details.clone(),
    )?;
    Ok((container, line))
}

pub(crate) fn create(api: &Api, request: &mut Request, name: &str) -> Result<Reply> {
    const SCHEMA: &str = "Cmd Env User WorkingDir Tty ConsoleSize DetachKeys detachKeys AttachStdin AttachStdout AttachStderr Container Detach id";
    let mut json = request.json()?;
    // docker-py spells this key in lower case, which Go's parser accepts.
    if let Some(keys) = json.get("detachKeys").cloned() {
        json["DetachKeys"] = keys;
    }
    let config: ExecConfig = fields::parse(&json, SCHEMA)?;
    let (container, _) = connect(api, name)?;
    let command = config
        .cmd
        .as_ref()
        .filter(|it| !it.is_empty())
        .ok_or_else(|| Problem::invalid("Cmd is missing"))?;
    program::detach_keys(config.detach_keys.as_deref(), true)?;
    let spec = ProgramSpec {
        env: config.env.iter().flatten().map(Into::into).collect(),
        workdir: config.working_dir.as_ref().filter(|it| !it.is_empty()).map(Into::into),
        user: config.user.clone(),
        ..ProgramSpec::default()
    };
    let program = dvs_engine::resolve::program::exec(
        &spec,
        command.iter().map(Into::into).collect(),
        &caller(config.tty == Some(true)),
    );
    let state = Mutex::new(State {
        size: console_size(config.console_size.as_deref()),
        ..State::default()
    });
    let id = long_id(&format!("exec {} {:?}", ticket().number, std::thread::current().id()));
    api.sessions.add(Session {
        id: id.clone(),
        container: container.id,
        config,
        program: program.map_err(Problem::invalid)?,
        state,
    })?;
    Reply::created(json!({ "Id": id }))
}

pub(crate) fn start(api: &Api, request: &mut Request, id: &str) -> Result<Reply> {
    // Node's client adds its own options to the body.
    let body: ExecStartConfig = fields::parse(
        &request.json()?,
        "Detach Tty ConsoleSize hijack stdin stdout stderr stream",
    )?;
    let session = api.sessions.get(id)?;
    let (container, line) = connect(api, &session.container)?;
    let keys = program::detach_keys(session.config.detach_keys.as_deref(), session.has_terminal())?;
    {
        let mut state = lock(&session.state);
        if std::mem::replace(&mut state.is_started, true) {
            return Err(Problem::conflict(format!("exec {id} has been started already")));
        }
        state.size = console_size(body.console_size.as_deref()).or(state.size);
    }
    let explain = |failure: Failure| start_failure(&failure).unwrap_or(failure.message);
    if body.detach == Some(true) {
        let mut program = session
            .launch(line, container.key(), false)
            .map_err(|it| Problem::invalid(explain(it)))?;
        program.detach().inspect_err(|it| session.finish(it.exit))?;
        std::thread::Builder::new()
            .name("exec".into())
            .spawn(move || session.follow(program, &mut |_, _| {}))?;
        return Reply::OK;
    }
    // The head goes out first: some clients lose output that arrives together with it.
    let framing = Framing::of(body.tty == Some(true));
    let (sink, input) = request.attach(framing).inspect_err(|_| session.finish(EXIT_DVS))?;
    let input = input.filter(|_| session.config.attach_stdin == Some(true));
    match session.launch(line, container.key(), input.is_some()) {
        Err(failure) => {
            sink.output(framing, 2, format!("dvs: {}\n", explain(failure)).as_bytes())?;
        }
        Ok(mut program) => {
            if let Some((from, to)) = input.zip(program.input.take()) {
                copy_input(from, to, keys, sink.clone())
                    .inspect_err(|_| session.finish(EXIT_DVS))?;
            }
            let selected = [session.config.attach_stdout, session.config.attach_stderr];
            session.follow(program, &mut |stream, bytes| {
                if selected[usize::from(stream == 2)] == Some(true) {
                    // Without a client the output is dropped.
                    let _ = sink.output(framing, stream, bytes);
                }
            });
        }
    }
    Ok(Reply::Streamed)
}

pub(crate) fn resize(api: &Api, request: &Request, id: &str) -> Result<Reply> {
    let (size, session) = (program::requested_size(&request.query)?, api.sessions.get(id)?);
    let mut state = lock(&session.state);
    state.size = Some(size);
    state.terminal.iter().try_for_each(|it| program::resize(it, size))?;
    Reply::OK
}

pub(crate) fn inspect(api: &Api, id: &str) -> Result<Reply> {
    let session = api.sessions.get(id)?;
    let (config, state) = (&session.config, lock(&session.state));
    let words = config.cmd.as_deref().unwrap_or_default();
    Reply::json(json!({
        "ID": session.id,
        "ContainerID": session.container,
        "Running": state.is_started && state.exit.is_none(),
        "ExitCode": state.exit,
        "Pid": 0,
        "OpenStdin": config.attach_stdin == Some(true),
        "OpenStdout": config.attach_stdout == Some(true),
        "OpenStderr": config.attach_stderr == Some(true),
        "ProcessConfig": {
            "entrypoint": words.first(),
            "arguments": words.get(1..),
            "tty": session.has_terminal(),
            "user": config.user.as_deref().unwrap_or_default(),
            "privileged": false,
        },
    }))
}
