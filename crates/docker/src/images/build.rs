//! The endpoint of Docker's classic builder, served by DVS's builder; and imports, which are builds of one step.

use super::context::{read_text, unpack};
use super::{auth, new_name};
use crate::Api;
use crate::containers::labels::Features;
use crate::containers::program::Program;
use crate::http::{Problem, Query, Reply, Request, Result, Sink};
use dvs_api::Failure;
use dvs_api::protocol::{self, ImageOption, NetworkOption};
use dvs_api::settings::Settings;
use dvs_engine::Plan;
use dvs_engine::daemons::{check_node_count, home};
use dvs_engine::images::PullPolicy;
use dvs_engine::line::Line;
use dvs_image::build::{self, Container, Dockerfile, Ignore, Options};
use dvs_image::manifest::Platform;
use dvs_image::registry::Credentials;
use dvs_image::store::Image;
use dvs_image::{Name, Progress};
use dvs_store::folders::{fresh_number, private_folder};
use dvs_store::scratch::Scratch;
use hyper::StatusCode;
use serde_json::json;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::Path;

pub(crate) const NO_BUILDKIT: &str =
    "DVS does not serve BuildKit's protocol; set DOCKER_BUILDKIT=0, or use dvs build";
/// `rm`, `forcerm` and `cachefrom` are accepted: steps leave no containers, and all cached steps of this host count.
const UNSUPPORTED: [&str; 13] = [
    "remote",
    "squash",
    "outputs",
    "memory",
    "memswap",
    "cpushares",
    "cpusetcpus",
    "cpusetmems",
    "cpuperiod",
    "cpuquota",
    "cgroupparent",
    "isolation",
    "ulimits",
];

/// How the `RUN` steps of one build are run.
#[derive(Default)]
struct StepOptions {
    nodes: u16,
    named_network: Option<String>,
    extra_hosts: Vec<(String, IpAddr)>,
    shm_size: Option<u64>,
}

struct Host<'a> {
    api: &'a Api,
    sink: Sink,
    is_quiet: bool,
    progress: Progress,
    pull: PullPolicy,
    credentials: Vec<(String, Credentials)>,
    steps: StepOptions,
}

impl<'a> Host<'a> {
    fn new(api: &'a Api, sink: Sink, is_quiet: bool) -> Host<'a> {
        let lines = sink.clone();
        let report = move |line: &str| drop(lines.json(&json!({ "stream": format!("{line}\n") })));
        let progress = if is_quiet { Progress::new(true) } else { Progress::to(report) };
        Host {
            api,
            sink,
            is_quiet,
            progress,
            pull: PullPolicy::Missing,
            credentials: Vec::new(),
            steps: StepOptions::default(),
        }
    }

    fn build(&self, file: &Dockerfile, options: &Options) -> Result<Image> {
        let store = self.api.engine.images();
        let built = build::build(&store.begin()?, file, options, self, &self.progress);
        built.map_err(|failure| Problem { code: Some(failure.exit), ..failure.into() })
    }
}

impl build::Host for Host<'_> {
    fn image(&self, word: &str) -> std::result::Result<Image, Failure> {
        let is_its =
            |address: &str| Name::parse(word).is_ok_and(|name| name.is_in_registry(address));
        let credentials = self.credentials.iter().find(|it| is_its(&it.0)).map(|it| &it.1);
        Ok(self.api.engine.obtain_image_as(word, self.pull, credentials, &self.progress)?)
    }

    fn run(&self, container: &Container) -> std::result::Result<(), Failure> {
        let (Plan { mut options, program, .. }, steps) =
            (Plan::of_build_step(container)?, &self.steps);
        options.nodes = Some(steps.nodes);
        options
            .networks
            .extend(steps.named_network.clone().filter(|_| container.network == NetworkOption::Dc));
        Settings::update(&mut options, |it| {
            it.extra_hosts.extend_from_slice(&steps.extra_hosts);
            it.sandbox.shm_size = steps.shm_size.or(it.sandbox.shm_size);
        })?;
        let (client, node) = home(self.api.engine.permanent_nodes()?)?;
        check_node_count(steps.nodes, node.linked.len() + 1)?;
        let running = Program::start(
            Line::plain(client)?,
            protocol::Request::Run(options.into(), program.into()),
            false,
            false,
        )?;
        let mut report = |stream, bytes: &[u8]| {
            let text = String::from_utf8_lossy(bytes);
            // The classic builder shows standard error in red.
            let text = if stream == 2 { format!("\x1b[91m{text}\x1b[0m") } else { text.into() };
            let _ = (!self.is_quiet).then(|| self.sink.json(&json!({ "stream": text })));
        };
        match running
            .follow(&mut report, &|| self.sink.is_closed())
            .map_err(|it| Failure::new(it.message))?
        {
            0 => Ok(()),
            exit => Err(Failure { exit, message: format!("RUN failed with exit code {exit}") }),
        }
    }

    fn user_ids(
        &self,
        word: &str,
        image: &ImageOption,
    ) -> std::result::Result<(u32, u32), Failure> {
        dvs_runtime::preflight::user_ids(word, image)
            .map_err(|it| Failure::new(it.message.trim_start_matches("-u ")))
    }
}

/// A folder for an upload, which is removed when it is dropped.
fn workspace(api: &Api) -> Result<Scratch> {
    let state = &api.engine.folders.state;
    private_folder(state)?;
    Ok(Scratch::create(state, &format!("upload-{:x}", fresh_number(0)))?)
}

/// The name and text of the first of these files that the context has.
fn first_text<'a>(
    context: &Path,
    names: impl Iterator<Item = &'a str>,
) -> Result<Option<(&'a str, String)>> {
    let mut texts = names.map(|name| Ok(read_text(context, name)?.map(|text| (name, text))));
    texts.find_map(Result::transpose).transpose()
}

fn read_files(query: &Query, context: &Path) -> Result<(Dockerfile, Ignore)> {
    let name = query.get("dockerfile").unwrap_or("Dockerfile");
    let lower_case = (name == "Dockerfile").then_some("dockerfile");
    let dockerfile = first_text(context, [name].into_iter().chain(lower_case))?;
    let (name, text) =
        dockerfile.ok_or_else(|| Problem::invalid(format!("the context has no {name}")))?;
    // The classic client knows only .dockerignore, and sends that and the Dockerfile even if they are to be ignored.
    let own = format!("{name}.dockerignore");
    let (file, rules) =
        first_text(context, [&*own].into_iter().chain(Ignore::FILES))?.unwrap_or_default();
    let ignore = Ignore::parse(&rules).map_err(Problem::of_field(file))?;
    Ok((Dockerfile::parse(name, &text, query.get("target")).map_err(Problem::invalid)?, ignore))
}

fn extra_hosts(query: &Query) -> Result<Vec<(String, IpAddr)>> {
    let mut entries = Vec::new();
    for word in query.all("extrahosts") {
        for (name, address) in
            dvs_engine::syntax::hosts::entries(word).map_err(Problem::of_field("extrahosts"))?
        {
            entries.push((
                name,
                address.ok_or_else(|| Problem::unsupported("host-gateway in a build"))?,
            ));
        }
    }
    Ok(entries)
}

pub(crate) fn build(api: &Api, request: &mut Request) -> Result<Reply> {
    let query = &request.query;
    if query.get("version").is_some_and(|it| it != "1") {
        return Err(Problem::new(StatusCode::NOT_IMPLEMENTED, NO_BUILDKIT));
    }
    query.refuse(&UNSUPPORTED)?;
    query
        .parsed::<Platform>("platform")?
        .iter()
        .try_for_each(Platform::check_native)
        .map_err(Problem::invalid)?;
    let network = query
        .get("networkmode")
        .map(|word| crate::networks::resolve(api, &api.containers()?, word))
        .transpose()?;
    let arguments: BTreeMap<String, Option<String>> = query.json("buildargs")?;
    let mut options = Options {
        names: query
            .all("t")
            .map(Name::parse_tag)
            .collect::<std::result::Result<_, _>>()
            .map_err(Problem::invalid)?,
        arguments: arguments.into_iter().filter_map(|(name, value)| Some((name, value?))).collect(),
        labels: query.json("labels")?,
        no_cache: query.flag("nocache"),
        network: match network.as_deref() {
            Some("none") => NetworkOption::None,
            Some("host") => NetworkOption::Host,
            _ => NetworkOption::Dc,
        },
        ..Options::default()
    };
    let steps = StepOptions {
        nodes: Features::of_build(&options.labels)?,
        named_network: network.filter(|it| it != crate::networks::DEFAULT),
        extra_hosts: extra_hosts(query)?,
        shm_size: query.parsed("shmsize")?.filter(|it| *it > 0),
    };
    let (pull, is_quiet) = (
        if query.flag("pull") { PullPolicy::Always } else { PullPolicy::Missing },
        query.flag("q"),
    );

    let workspace = workspace(api)?;
    options.context = workspace.path().join("context");
    fs::create_dir(&options.context)?;
    unpack(&mut request.body, &options.context).map_err(Problem::of_field("the build context"))?;
    io::copy(&mut request.body, &mut io::sink())?;
    let (file, ignore) = read_files(&request.query, &options.context)?;
    options.ignore = ignore;

    let (credentials, sink) = (auth::of_build(request)?, request.stream(Sink::JSON));
    sink.open();
    let host = Host { pull, credentials, steps, ..Host::new(api, sink.clone(), is_quiet) };
    let image = host.build(&file, &options)?;
    sink.json(&json!({ "aux": { "ID": image.id() } }))?;
    if is_quiet {
        sink.json(&json!({ "stream": format!("{}\n", image.id()) }))?;
    }
    // Clients find the id in this line.
    host.progress.line(&format!("Successfully built {}", image.id().short()));
    options
        .names
        .iter()
        .for_each(|name| host.progress.line(&format!("Successfully tagged {}", name.short())));
    Ok(Reply::Streamed)
}

/// `POST /images/create?fromSrc=-`: an image whose only layer is the body.
pub(crate) fn import(api: &Api, request: &mut Request) -> Result<Reply> {
    const ARCHIVE: &str = "root.tar";
    if request.query.get("fromSrc") != Some("-") {
        return Err(Problem::unsupported("an import from a URL"));
    }
    request.query.refuse(&["message"])?;
    request
        .query
        .parsed::<Platform>("platform")?
        .iter()
        .try_for_each(Platform::check_native)
        .map_err(Problem::invalid)?;
    let changes = Vec::from_iter(request.query.all("changes").flat_map(str::lines));
    let changes_files = |line: &&&str| {
        line.split_whitespace()
            .next()
            .is_some_and(|it| ["FROM", "RUN", "COPY", "ADD"].contains(&&*it.to_uppercase()))
    };
    if let Some(line) = changes.iter().find(changes_files) {
        return Err(Problem::invalid(format!("changes: {line:.100} would change files")));
    }
    let text = format!("FROM scratch\nADD {ARCHIVE} /\n{}", changes.join("\n"));
    let (file, workspace) =
        (Dockerfile::parse("the import", &text, None).map_err(Problem::invalid)?, workspace(api)?);
    let options = Options {
        context: workspace.path().into(),
        names: Vec::from_iter(new_name(&request.query)?),
        no_cache: true,
        ..Options::default()
    };
    let path = workspace.path().join(ARCHIVE);
    io::copy(&mut request.body, &mut File::create(&path)?)?;
    // `ADD` would copy anything else as a file.
    let mut archive = tar::Archive::new(
        dvs_image::decompress(File::open(&path)?).map_err(Problem::of_field("the body"))?,
    );
    if archive.entries()?.next().is_none_or(|first| first.is_err()) {
        return Err(Problem::invalid("the body is not a tar archive with files"));
    }
    let sink = request.stream(Sink::JSON);
    let image = Host::new(api, sink.clone(), true).build(&file, &options)?;
    sink.json(&json!({ "status": image.id() }))?;
    Ok(Reply::Streamed)
}
