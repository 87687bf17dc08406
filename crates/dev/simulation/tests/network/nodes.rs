//! The nodes of a run, and the supervisors that restart their instances.

use std::cell::{Cell, RefCell};
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{App, Limits};
use quorate_node::control::NodeControl;
use quorate_node::{LifecycleEvent, NodeOptions, ServingOperations};
use quorate_node_api::{Caller, NodeOperations};
use quorate_node_config::{LoadOptions, Mode, NodeConfiguration};
use quorate_rpc::RpcResult;
use quorate_runtime::operations::{Health, Readiness};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Entropy, Metrics, Tasks};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::app::{Effects, SimulatedApp};
use crate::history::History;
use crate::hostile_app::HostileApp;
use crate::os::Os;
use crate::os::database::Database;
use crate::os::network::Network;
use crate::os::ordering::Channel;
use crate::os::process::{Machine, Process};
use crate::random;
use crate::template::{self, MEMBERS, NotaryKind};
use crate::trace::event;

/// The interval at which clients, operators and supervisors check a condition.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time after which a client gives up on an instance.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Everything that exists in a run.
pub(crate) struct World {
    /// The members, followed by the notary's nodes.
    pub(crate) nodes: Vec<Rc<Node>>,
    pub(crate) notary: NotaryKind,
    pub(crate) network: Arc<Network>,
    pub(crate) channel: Arc<Channel>,
    pub(crate) history: Arc<History>,
    pub(crate) effects: Arc<Effects>,
    pub(crate) has_key_succession: Cell<bool>,
}

impl World {
    /// Draws the kind of notary and the layout of each node. The last member may be hostile.
    pub(crate) fn new(templates: &Path, directory: &Path) -> Self {
        let notary =
            NotaryKind { is_cluster: random::chance(250), is_validating: random::chance(300) };
        let has_hostile_member = random::chance(300);
        event!("{notary:?}, hostile member: {has_hostile_member}");
        let network = Network::new();
        let mut world = Self {
            nodes: Vec::new(),
            notary,
            channel: Channel::new(network.clone()),
            network,
            history: Arc::default(),
            effects: Arc::default(),
            has_key_succession: false.into(),
        };
        let hostile = MEMBERS.last().copied().filter(|_| has_hostile_member);
        for name in MEMBERS.iter().chain(notary.nodes()) {
            let template = notary.template(templates).join(name);
            world.nodes.push(Rc::new(Node::new(&world, name, hostile, &template, directory)));
        }
        world
    }

    pub(crate) fn members(&self) -> &[Rc<Node>] {
        &self.nodes[..MEMBERS.len()]
    }

    pub(crate) fn notary_nodes(&self) -> &[Rc<Node>] {
        &self.nodes[MEMBERS.len()..]
    }

    pub(crate) fn hostile_member(&self) -> Option<&Rc<Node>> {
        self.nodes.iter().find(|node| node.is_hostile)
    }

    pub(crate) fn has_lost_flows(&self) -> bool {
        self.nodes.iter().any(|node| node.has_lost_flows.get())
    }

    pub(crate) fn instances(&self) -> impl Iterator<Item = &Rc<Instance>> {
        self.nodes.iter().flat_map(|node| &node.instances)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Member,
    Notary,
    Worker,
}

pub(crate) struct Node {
    pub(crate) name: &'static str,
    pub(crate) role: Role,
    pub(crate) is_hostile: bool,
    /// The name of the network's hostile member, if it has one.
    pub(crate) hostile_member: Option<&'static str>,
    /// `None` for a single instance.
    pub(crate) mode: Option<Mode>,
    pub(crate) instances: Vec<Rc<Instance>>,
    pub(crate) database: Arc<Database>,
    pub(crate) history: Arc<History>,
    /// Whether an operator keeps the instances from restarting.
    pub(crate) is_stopped: Cell<bool>,
    /// Whether an operator is restoring or recovering the node.
    pub(crate) is_recovering: Cell<bool>,
    /// Whether a kill, a rollback or a recovery may have ended any of its flows.
    pub(crate) has_lost_flows: Cell<bool>,
    /// Whether a restore has deleted its high-water marks.
    pub(crate) has_lost_marks: Cell<bool>,
    /// Whether its recovery waits for other members to import their archives.
    pub(crate) lacks_archived_history: Cell<bool>,
    /// Whether its last recovery has named an archive of its own, and no import was started since.
    pub(crate) must_import: Cell<bool>,
    /// Whether the node has fetched its transactions from a validating notary after all attacks.
    pub(crate) has_fetched_withheld: Cell<bool>,
    /// No process starts before this time.
    paused_until: Cell<Option<Instant>>,
    app: Arc<dyn App>,
    network: Arc<Network>,
    channel: Arc<Channel>,
    max_blocking_millis: u64,
    flow_limits: Limits,
}

pub(crate) struct Instance {
    pub(crate) name: String,
    pub(crate) machine: Arc<Machine>,
    pub(crate) directory: PathBuf,
    /// The latest process, which may be starting or dead.
    process: RefCell<Option<Arc<Process>>>,
    running: RefCell<Option<Running>>,
}

/// The process of an instance that has been prepared.
#[derive(Clone)]
pub(crate) struct Running {
    pub(crate) os: Arc<Os>,
    pub(crate) control: NodeControl,
    pub(crate) tasks: Tasks,
    pub(crate) metrics: Metrics,
    operations: Arc<ServingOperations>,
}

impl Instance {
    pub(crate) fn mark(&self) -> PathBuf {
        self.directory.join("high-water-mark")
    }

    pub(crate) fn running(&self) -> Option<Running> {
        self.running.borrow().clone().filter(|running| running.os.process.is_alive())
    }

    /// Kills the instance's process, even if it is still starting. Its supervisor starts another.
    pub(crate) fn kill(&self) {
        self.process.borrow().iter().for_each(|process| process.kill());
    }

    pub(crate) fn is_active(&self) -> bool {
        self.running().is_some_and(|running| running.control.report().role == "active")
    }

    /// Makes an RPC call. Returns `None` if the instance refuses the connection or does not respond.
    pub(crate) async fn call<T>(
        &self,
        call: impl AsyncFnOnce(&dyn NodeOperations, &Caller) -> RpcResult<T>,
    ) -> Option<RpcResult<T>> {
        let running = self.running().filter(|_| self.is_active())?;
        let in_process = async {
            let operations = running.operations.get()?;
            Some(call(&*operations, &Caller::local_operator()).await)
        };
        timeout(CALL_TIMEOUT, running.os.run(in_process)).await.ok()??
    }
}

impl Node {
    fn new(
        world: &World,
        name: &'static str,
        hostile_member: Option<&'static str>,
        template: &Path,
        directory: &Path,
    ) -> Self {
        let is_hostile = hostile_member == Some(name);
        let role = match (MEMBERS.contains(&name), world.notary.is_cluster) {
            (true, _) => Role::Member,
            (false, false) => Role::Notary,
            (false, true) => Role::Worker,
        };
        let layouts = [
            (None, 1),
            (None, 1),
            (Some(Mode::HotCold), 2),
            (Some(Mode::HotWarm), 2),
            (Some(Mode::HotHot), 2),
            (Some(Mode::HotHot), random::pick(&[2, 3])),
        ];
        let is_single = is_hostile || (role == Role::Worker && random::chance(700));
        // A worker of a notary cluster cannot run hot-hot.
        let layouts = if role == Role::Worker { &layouts[..4] } else { &layouts[..] };
        let (mode, count) = if is_single { layouts[0] } else { random::pick(layouts) };
        let is_server = random::chance(750);
        event!("{name}: {count} instance(s), mode {mode:?}, database server: {is_server}");
        let host = Machine::new(format!("{name}-database"));
        let instances = Vec::from_iter((1..=count).map(|number| {
            let name = format!("{name}-{number}");
            Rc::new(Instance {
                machine: if is_server { Machine::new(name.clone()) } else { host.clone() },
                directory: directory.join(&name),
                process: RefCell::default(),
                running: RefCell::default(),
                name,
            })
        }));
        let path = directory.join(format!("{name}.db"));
        for instance in &instances {
            quorate_testkit::directory::copy(template, &instance.directory).unwrap();
            let file = instance.directory.join("node.conf");
            let common = fs::read_to_string(&file).unwrap();
            fs::write(file, common + &configuration(&instance.name, mode, &path)).unwrap();
        }
        world.history.add_node(name, is_hostile, instances.iter().map(|it| it.mark()).collect());
        let network = world.network.clone();
        let honest = SimulatedApp(world.effects.clone());
        Self {
            name,
            role,
            is_hostile,
            hostile_member,
            mode,
            instances,
            database: Database::new(
                name,
                path,
                host,
                is_server,
                network.clone(),
                world.history.clone(),
            ),
            history: world.history.clone(),
            is_stopped: false.into(),
            is_recovering: false.into(),
            has_lost_flows: false.into(),
            has_lost_marks: Cell::default(),
            lacks_archived_history: Cell::default(),
            must_import: Cell::default(),
            has_fetched_withheld: false.into(),
            paused_until: Cell::default(),
            app: if is_hostile { Arc::new(HostileApp(honest)) } else { Arc::new(honest) },
            network,
            channel: world.channel.clone(),
            max_blocking_millis: random::pick(&[0, 2, 30]),
            flow_limits: flow_limits(),
        }
    }

    /// Returns an instance that a load balancer would choose.
    pub(crate) fn active_instance(&self) -> Option<Rc<Instance>> {
        let active = Vec::from_iter(self.instances.iter().filter(|it| it.is_active()).cloned());
        (!active.is_empty()).then(|| random::pick(&active))
    }

    /// Makes an RPC call to any active instance.
    pub(crate) async fn call<T>(
        &self,
        call: impl AsyncFnOnce(&dyn NodeOperations, &Caller) -> RpcResult<T>,
    ) -> Option<RpcResult<T>> {
        self.active_instance()?.call(call).await
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        let mut running = self.instances.iter().filter_map(|instance| instance.running());
        running.any(|running| running.control.quarantine().is_some())
    }

    /// Creates the tables, and starts the instances.
    pub(crate) async fn start(self: &Rc<Self>) {
        let migrate = async |_, options| quorate_node::Node::prepare(options).await.map(drop);
        self.run_command(migrate).await.unwrap().unwrap();
        self.database.close_connections();
        for instance in &self.instances {
            spawn_local(self.clone().supervise(instance.clone()));
        }
    }

    /// Runs a command in the first instance's base directory. Returns `None` if it is killed.
    pub(crate) async fn run_command<T>(
        &self,
        command: impl AsyncFnOnce(Arc<Os>, NodeOptions) -> T,
    ) -> Option<T> {
        self.run_process(&self.instances[0], true, command).await
    }

    async fn run_process<T>(
        &self,
        instance: &Instance,
        is_command: bool,
        main: impl AsyncFnOnce(Arc<Os>, NodeOptions) -> T,
    ) -> Option<T> {
        while let Some(end) = self.paused_until.get().filter(|end| *end > Instant::now()) {
            sleep_until(end).await;
        }
        let name =
            if is_command { format!("{}-command", self.name) } else { instance.name.clone() };
        let os = Arc::new(Os {
            process: instance.machine.start(&name, is_command),
            network: self.network.clone(),
            database: self.database.clone(),
            address: template::address(self.name),
            max_blocking_millis: self.max_blocking_millis,
            flow_limits: self.flow_limits.clone(),
        });
        let main = async {
            let options = self.options(instance);
            // The program owns these too. Without an owner, a command's network map would stop.
            let _tasks = options.tasks.clone();
            Box::pin(main(os.clone(), options)).await
        };
        let result = os.run(main).await;
        os.process.kill();
        result
    }

    /// Must be called in the process, whose clock it takes.
    fn options(&self, instance: &Instance) -> NodeOptions {
        let options = LoadOptions::default();
        let mut configuration =
            NodeConfiguration::load(&instance.directory, None, &options).unwrap();
        configuration.rpc.address = None;
        configuration.flow_timeout.timeout = Duration::from_secs(3);
        let log = self.channel.connect(instance.machine.clone());
        NodeOptions {
            configuration,
            apps: vec![self.app.clone()],
            release: "1.0.0".to_owned(),
            revision: "simulated".to_owned(),
            clock: Clock::system(),
            entropy: Entropy::system(),
            metrics: Metrics::new(),
            health: Health::new(),
            readiness: Readiness::new(),
            tasks: Tasks::new(""),
            notary_log: Some(Arc::new(move |_, _, _, _| Ok(log.clone()))),
        }
    }

    /// Runs an instance, and restarts it whenever it exits.
    async fn supervise(self: Rc<Self>, instance: Rc<Instance>) {
        loop {
            let main = async |os, options| serve(&instance, os, options).await;
            match self.run_process(&instance, false, main).await {
                Some(reason) => event!("exit" => "{}: {reason}", instance.name),
                None => event!("{} was killed", instance.name),
            }
            instance.running.take();
            sleep(random::millis(10..=random::pick(&[100, 1_000, 4_000]))).await;
            while self.is_stopped.get() {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Pauses all processes, and delays those that a supervisor or the operator starts meanwhile.
    pub(crate) fn pause(&self, duration: Duration) {
        self.paused_until.set(Some(Instant::now() + duration));
        for instance in &self.instances {
            instance.machine.processes().iter().for_each(|process| process.pause(duration));
        }
    }

    /// Kills all instances, and keeps them from restarting until [`Node::is_stopped`] is cleared.
    pub(crate) async fn stop(&self) {
        self.is_stopped.set(true);
        for instance in &self.instances {
            instance.machine.processes().iter().for_each(|process| process.kill());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The main function of an instance. Returns why it exits, without details that differ between runs.
async fn serve(instance: &Instance, os: Arc<Os>, options: NodeOptions) -> &'static str {
    instance.process.replace(Some(os.process.clone()));
    let tasks = options.tasks.clone();
    let metrics = options.metrics.clone();
    let node = match quorate_node::Node::prepare(options).await {
        Ok(node) => node,
        Err(error) => {
            tracing::error!("{}", error_chain(&error));
            return "it cannot start";
        }
    };
    let process = os.process.clone();
    let running = Running {
        os,
        control: node.control(),
        tasks: tasks.clone(),
        metrics,
        operations: node.operations(),
    };
    instance.running.replace(Some(running));
    let mut on_event = |change| match change {
        LifecycleEvent::Active { generation, .. } => {
            event!("activation" => "{process} in generation {generation}");
        }
        LifecycleEvent::SteppedDown { .. } => event!("step down" => "{process}"),
        _ => {}
    };
    let result = node.run(&tasks, &mut on_event).await;
    tasks.stop(Duration::from_secs(5)).await;
    match result {
        Ok(()) if tasks.shutdown().reason().is_some_and(|it| it.is_clean()) => "it was stopped",
        Ok(()) => "it failed while active",
        Err(error) => {
            tracing::error!("{}", error_chain(&error));
            "it failed"
        }
    }
}

/// With a small memory budget, a node evicts suspended flows and their messages, and loads them again.
fn flow_limits() -> Limits {
    let usual = Limits::default();
    let waiting_bytes = random::pick(&[0, 6_000, usual.waiting_bytes, usual.waiting_bytes]);
    Limits { waiting_bytes, ..usual }
}

/// Returns the lines of `node.conf` that differ between instances and runs.
fn configuration(instance: &str, mode: Option<Mode>, database: &Path) -> String {
    let database = database.display();
    let mut text = format!("dataSourceProperties.dataSource.url = \"jdbc:sqlite:{database}\"\n");
    text += &match mode {
        None => format!(
            "enterpriseConfiguration.mutualExclusionConfiguration.machineName = {instance}\n"
        ),
        Some(mode) => format!("highAvailability {{ mode = {mode}, machineName = {instance} }}\n"),
    };
    text += &format!("database.writers = {}\n", random::pick(&[1, 1, 2, 3]));
    match mode {
        Some(Mode::HotHot) => {
            // Few enough ports that an instance sometimes reaches the wrong process.
            let port = random::pick(&Vec::from_iter(crate::os::FORWARDING_PORTS));
            text + &format!("highAvailability.forwardingAddress = \"127.0.0.1:{port}\"\n")
        }
        Some(Mode::HotCold) => {
            text + "highAvailability { updateInterval = 1000, waitInterval = 3000 }\n"
        }
        Some(Mode::HotWarm) => text + "highAvailability.failbackDelay = 2000\n",
        None => text,
    }
}
