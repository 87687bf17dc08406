//! The clients. Each starts one flow under a client id, and retries until it has an outcome.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate_flow::standard::{CreateAccount, ShareAccount};
use quorate_flow::{Flow, FlowId};
use quorate_ledger::{AccountName, SignedTransaction};
use quorate_rpc::{ErrorCode, RpcError, api};
use serde_json::Value;
use tokio::task::spawn_local;
use tokio::time::sleep;

use crate::app::{
    Ask, Chat, ChatMode, Cheat, Chores, Holder, Issue, Merge, Pay, Submitter, Swap, Wallet,
};
use crate::history::changes::FlowRow;
use crate::hostile_app::Submit;
use crate::hostile_app::keys::{Attack, KINDS};
use crate::hostile_app::thief::{THEFTS, Theft};
use crate::nodes::{Instance, Node, POLL_INTERVAL, Role, World};
use crate::random;
use crate::template::legal_name;
use crate::trace::{self, event};

/// The time for which one call waits for a flow to finish.
const WAIT: api::WaitMillis = api::WaitMillis(1_000);

/// The counters that a hundred runs must increment.
pub(crate) const COUNTERS: [&str; 3] = [ACCOUNT_PAYMENT, FRESH_PAYMENT, "refused attack"];
const FRESH_PAYMENT: &str = "payment with a fresh key";
const ACCOUNT_PAYMENT: &str = "payment with an account";

/// The accounts that a member may have. All use the same names, which must not be confused.
const ACCOUNTS: [&str; 2] = ["ann", "ben"];

/// The requests that must have an outcome before a client sends another.
type Prerequisites = Vec<Rc<Request>>;

/// A host, the name of its account, and a member that knows the account.
type KnownAccount = (&'static str, AccountName, &'static str);

pub(crate) struct Request {
    pub(crate) node: Rc<Node>,
    pub(crate) client_id: String,
    pub(crate) class: &'static str,
    pub(crate) arguments: Value,
    prerequisites: Prerequisites,
    /// What the client has learnt, in order. A restore can make it ask again.
    pub(crate) outcomes: RefCell<Vec<Outcome>>,
    /// The number of its clients that have no outcome yet.
    pub(crate) waiting_clients: Cell<u32>,
    /// Whether no failure is acceptable, whatever has happened to its parties before.
    pub(crate) must_complete: Cell<bool>,
}

#[derive(Debug, Clone)]
pub(crate) enum Outcome {
    /// The flow has finished, and had this row then. A recovery may replace the row.
    Finished(FlowRow),
    /// The node has refused the request, because a lost flow had or may have had its client id.
    Unknown,
}

pub(crate) struct Workload {
    world: Rc<World>,
    pub(crate) requests: RefCell<Vec<Rc<Request>>>,
    /// Whether some payments take no soft locks, so that they may conflict.
    pub(crate) skips_locking: bool,
    /// The thousandths of the payers and payees that are accounts.
    account_chance: u64,
    /// The thousandths of them that use fresh keys.
    fresh_chance: u64,
    /// The requests that create an account and make it known.
    introductions: RefCell<BTreeMap<KnownAccount, Prerequisites>>,
}

impl Workload {
    pub(crate) fn new(world: &Rc<World>) -> Self {
        let skips_locking = world.hostile_member().is_none() && random::chance(200);
        Self {
            world: world.clone(),
            requests: RefCell::default(),
            skips_locking,
            account_chance: random::pick(&[0, 500, 800]),
            fresh_chance: random::pick(&[0, 400, 700]),
            introductions: RefCell::default(),
        }
    }

    /// Schedules the requests of the next `period`.
    pub(crate) fn schedule(&self, period: Duration) {
        for node in self.world.members() {
            for _ in 0..2 {
                self.fund(&[], node, None, random::millis(0..=300));
            }
        }
        let mut delay = Duration::ZERO;
        for number in 0..random::between(8..=20) {
            // Flows that run together share commits and compete for coins.
            if number == 0 || random::chance(600) {
                delay = random::millis(300..=period.as_millis() as u64);
            }
            self.request_any(delay + random::millis(0..=20));
        }
        if let Some(hostile) = self.world.hostile_member().filter(|_| self.account_chance > 0) {
            for _ in 0..4 {
                self.request_attack(hostile, random::millis(300..=period.as_millis() as u64));
            }
        }
    }

    /// Issues a coin to each wallet that the node or the account uses.
    fn fund(
        &self,
        after: &[Rc<Request>],
        node: &Rc<Node>,
        account: Option<&AccountName>,
        delay: Duration,
    ) -> Prerequisites {
        let issue = |is_fresh| {
            let wallet = Wallet { account: account.cloned(), is_fresh };
            let amount = random::between(80..=300) as i64;
            self.request_after(after, node, &Issue { wallet, amount }, delay)
        };
        [false, true].into_iter().filter(|it| !it || self.fresh_chance > 0).map(issue).collect()
    }

    fn wallet(&self, account: Option<AccountName>) -> Wallet {
        Wallet { account, is_fresh: random::chance(self.fresh_chance) }
    }

    /// Returns the requests after which `user` knows an account of `host`. The first call schedules
    /// them, at any time before `delay`, so that a backup or a replica may lack the account.
    fn introduce(
        &self,
        (host, name): (&Rc<Node>, &AccountName),
        user: &Rc<Node>,
        delay: Duration,
    ) -> Prerequisites {
        let key = (host.name, name.clone(), user.name);
        if let Some(known) = self.introductions.borrow().get(&key) {
            return known.clone();
        }
        let earlier = random::millis(0..=delay.as_millis() as u64);
        let requests = if host.name == user.name {
            // Two clients may create it at once, on different instances.
            let create = CreateAccount { name: name.clone() };
            let clients = 0..random::pick(&[1, 1, 2]);
            let created =
                Vec::from_iter(clients.map(|_| self.request_after(&[], host, &create, earlier)));
            self.fund(&created, host, Some(name), earlier)
        } else {
            let created = self.introduce((host, name), host, earlier);
            let share = ShareAccount { name: name.clone(), with: legal_name(user.name) };
            vec![self.request_after(&created, host, &share, earlier)]
        };
        self.introductions.borrow_mut().insert(key, requests.clone());
        requests
    }

    fn request_attack(&self, hostile: &Rc<Node>, delay: Duration) {
        let mut honest = Vec::from_iter(self.world.members().iter().filter(|it| !it.is_hostile));
        honest.rotate_left(random::pick(&[0, 1]));
        let victim = honest[0];
        let [account, other]: [AccountName; 2] = ACCOUNTS.map(|name| name.parse().unwrap());
        let mut after = self.introduce((victim, &account), hostile, delay);
        let other = random::chance(500).then_some(other);
        if let Some(other) = &other {
            after.extend(self.introduce((victim, other), victim, delay));
        }
        let node = legal_name(victim.name);
        let attack = Attack {
            kind: random::pick(&KINDS),
            victim: Holder { node: node.clone(), wallet: self.wallet(Some(account)) },
            neighbour: Holder { node, wallet: self.wallet(other) },
            bystander: legal_name(honest[1].name),
        };
        self.request_after(&after, hostile, &attack, delay);
    }

    fn request_any(&self, delay: Duration) {
        let members = self.world.members();
        let node = random::pick(members);
        let amount = || random::between(1..=70) as i64;
        let mut others = Vec::from_iter(members.iter().filter(|it| it.name != node.name));
        others.rotate_left(random::pick(&[0, 1]));
        let left_out = others[1];
        others.truncate(random::pick(&[1, 1, 2]));
        let observer = (others.len() == 1 && left_out.is_hostile && random::chance(400))
            .then(|| legal_name(left_out.name));
        let after = RefCell::new(Prerequisites::new());
        let holder_on = |host: &Rc<Node>| {
            let account = random::chance(self.account_chance).then(|| {
                let name: AccountName = random::pick(&ACCOUNTS).parse().unwrap();
                after.borrow_mut().extend(self.introduce((host, &name), &node, delay));
                name
            });
            Holder { node: legal_name(host.name), wallet: self.wallet(account) }
        };
        let wallet = || holder_on(&node).wallet;
        let honest = Vec::from_iter(members.iter().filter(|it| !it.is_hostile));
        let with = legal_name(random::pick(&honest).name);
        match random::between(0..=if node.is_hostile { 8 } else { 19 }) {
            0..6 => {
                if !node.is_hostile && random::chance(100) {
                    others = vec![&node];
                }
                // A fresh key must sign for what it gets, so it is paid only in a swap.
                let mut to = Vec::from_iter(others.into_iter().map(holder_on));
                to.iter_mut().for_each(|payee| payee.wallet.is_fresh = false);
                let pay = Pay {
                    wallet: wallet(),
                    to,
                    observer,
                    amount: amount(),
                    skip_locking: self.skips_locking && random::chance(500),
                    submitter: random::pick(&[Submitter::Initiator, Submitter::Any]),
                };
                self.request_after(&after.take(), &node, &pay, delay);
            }
            6..9 => {
                let with = others.into_iter().map(holder_on).collect();
                let swap = Swap { wallet: wallet(), with, give: amount(), take: amount() };
                self.request_after(&after.take(), &node, &swap, delay);
            }
            9 => {
                let merge = Merge { wallet: wallet(), at_least: random::between(100..=300) as i64 };
                self.request_after(&after.take(), &node, &merge, delay);
            }
            10 => {
                let cheat = Cheat { wallet: wallet() };
                self.request_after(&after.take(), &node, &cheat, delay);
            }
            11 => {
                let issue = Issue { wallet: wallet(), amount: amount() };
                self.request_after(&after.take(), &node, &issue, delay);
            }
            12 => {
                let sleeps_ms = (0..random::between(0..=3)).map(|_| random::between(0..=800));
                let clock_reads = if random::chance(20) { 2_100 } else { 2 };
                self.request(&node, &Chores { sleeps_ms: sleeps_ms.collect(), clock_reads }, delay);
            }
            13..17 => {
                let delay_ms = random::between(50..=900);
                let ask = Ask { with, token: random::number(), delay_ms, timeout_ms: 1_200 };
                self.request(&node, &ask, delay);
            }
            _ => {
                let questions = random::between(1..=5);
                let at = random::between(0..=questions - 1);
                let mode = random::pick(&[
                    ChatMode::Alternating,
                    ChatMode::Burst,
                    ChatMode::ResponderFails(at),
                    ChatMode::InitiatorFails(at),
                    ChatMode::Close,
                    ChatMode::TrailingSend,
                    ChatMode::WithTimeout(random::between(0..=120)),
                    ChatMode::NoResponder,
                ]);
                self.request(&node, &Chat { with, questions, mode }, delay);
            }
        }
    }

    /// Schedules payments that `victim` must be able to make and receive under its new key, also with an
    /// account and fresh keys from before. The hostile member then tries every theft with the old key.
    pub(crate) fn schedule_after_cut_off(&self, victim: &Rc<Node>) {
        let mut honest = self.world.members().iter().filter(|it| !it.is_hostile);
        let bystander = honest.find(|it| it.name != victim.name).unwrap();
        let name: AccountName = random::pick(&ACCOUNTS).parse().unwrap();
        let holder = |node: &Node, wallet| Holder { node: legal_name(node.name), wallet };
        let pay = |wallet, to| Pay {
            wallet,
            to: vec![to],
            observer: None,
            amount: 20,
            skip_locking: false,
            submitter: Submitter::Initiator,
        };
        let own = Wallet::default;
        let account = || Wallet { account: Some(name.clone()), ..own() };
        let fresh = || Wallet { is_fresh: true, ..own() };
        let mut all = Prerequisites::new();
        macro_rules! then {
            ($node:expr, $flow:expr) => {
                all.push(self.request_after(&all, $node, &$flow, Duration::ZERO))
            };
        }
        then!(victim, Issue { wallet: own(), amount: 100 });
        then!(victim, Issue { wallet: fresh(), amount: 20 });
        then!(victim, pay(fresh(), holder(bystander, own())));
        then!(victim, CreateAccount { name: name.clone() });
        then!(victim, ShareAccount { name: name.clone(), with: legal_name(bystander.name) });
        then!(victim, pay(own(), holder(bystander, own())));
        then!(bystander, pay(own(), holder(victim, account())));
        then!(victim, pay(account(), holder(bystander, own())));
        // If the notary has lost deposits, the member's recovery rightly refuses unknown client IDs.
        let has_deposits = !self.world.notary_nodes().iter().any(|it| it.has_lost_flows.get());
        all.iter().for_each(|request| request.must_complete.set(has_deposits));
        let Some(hostile) = self.world.hostile_member() else { return };
        for kind in THEFTS {
            let victim = victim.name.to_owned();
            then!(hostile, Theft { kind, victim, bystander: legal_name(bystander.name) });
        }
    }

    /// Makes the hostile member submit every transaction that it has seen.
    pub(crate) fn submit_everything(&self, hostile: &Rc<Node>, seen: Vec<SignedTransaction>) {
        for transaction in seen {
            self.request(hostile, &Submit { transaction }, Duration::ZERO);
        }
    }

    /// Sends the finished requests to `node` again, as clients do that have lost the results.
    pub(crate) fn repeat_requests(&self, node: &Node) {
        for request in self.requests.borrow().iter() {
            if request.node.name == node.name && random::chance(500) {
                self.start_client(request, Duration::ZERO);
            }
        }
    }

    fn request<F: Flow>(&self, node: &Rc<Node>, flow: &F, delay: Duration) {
        self.request_after(&[], node, flow, delay);
    }

    fn request_after<F: Flow>(
        &self,
        prerequisites: &[Rc<Request>],
        node: &Rc<Node>,
        flow: &F,
        delay: Duration,
    ) -> Rc<Request> {
        let mut requests = self.requests.borrow_mut();
        let request = Rc::new(Request {
            node: node.clone(),
            client_id: format!("request {}", requests.len()),
            class: F::NAME,
            arguments: serde_json::to_value(flow).unwrap(),
            prerequisites: prerequisites.to_vec(),
            outcomes: RefCell::default(),
            waiting_clients: Cell::default(),
            must_complete: Cell::default(),
        });
        requests.push(request.clone());
        self.start_client(&request, delay);
        // An impatient client sends the request to a second instance.
        if random::chance(200) {
            self.start_client(&request, delay);
        }
        request
    }

    fn start_client(&self, request: &Rc<Request>, delay: Duration) {
        let request = request.clone();
        let world = self.world.clone();
        request.waiting_clients.update(|count| count + 1);
        spawn_local(async move {
            sleep(delay).await;
            while request.prerequisites.iter().any(|it| it.outcomes.borrow().is_empty()) {
                sleep(POLL_INTERVAL).await;
            }
            event!("{} to {}: {}", request.client_id, request.node.name, request.class);
            request.send(&world).await;
            request.waiting_clients.update(|count| count - 1);
        });
    }
}

/// What a client remembers between its attempts.
#[derive(Default)]
struct Attempts {
    /// The incarnation of the database that received the first one.
    incarnation: Option<u64>,
    /// The flow that the node has confirmed.
    flow: Option<api::FlowId>,
}

impl Request {
    /// Returns whether the flow runs on `node`, or opens a session with it.
    pub(crate) fn involves(&self, node: &Node) -> bool {
        node.name == self.node.name
            || node.role != Role::Member
            || self.arguments.to_string().contains(&legal_name(node.name).to_string())
    }

    async fn send(&self, world: &World) {
        let mut attempts = Attempts::default();
        let outcome = loop {
            let Some(instance) = self.node.active_instance() else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            match self.attempt(world, &instance, &mut attempts).await {
                Some(Ok(Some(outcome))) => break outcome,
                Some(Ok(None)) => {}
                Some(Err(error)) if self.is_final_refusal(&error) => break Outcome::Unknown,
                Some(Err(_)) | None => sleep(POLL_INTERVAL).await,
            }
        };
        let name = match &outcome {
            Outcome::Finished(row) => format!("result {}", row.status).to_lowercase(),
            Outcome::Unknown => "result unknown".to_owned(),
        };
        event!(&name => "{} of {}", self.client_id, self.node.name);
        let is_payment = [Pay::NAME, Swap::NAME].contains(&self.class);
        if is_payment && name == "result completed" {
            trace::count(ACCOUNT_PAYMENT, (!self.prerequisites.is_empty()).into());
            let is_fresh = self.arguments.to_string().contains(r#""is_fresh":true"#);
            trace::count(FRESH_PAYMENT, is_fresh.into());
        }
        self.outcomes.borrow_mut().push(outcome);
    }

    fn is_final_refusal(&self, error: &RpcError) -> bool {
        match error.code {
            ErrorCode::OutcomeUnknown | ErrorCode::Conflict => true,
            ErrorCode::NotReady | ErrorCode::Overloaded | ErrorCode::Draining => false,
            ErrorCode::TimedOut => false,
            // The failure of the database, or a rollback, that an instance has yet to act on.
            ErrorCode::NotFound | ErrorCode::Internal => false,
            _ => panic!("{} is rejected: {error}", self.client_id),
        }
    }

    /// Starts the flow or reattaches to it, and waits a while for its outcome.
    async fn attempt(
        &self,
        world: &World,
        instance: &Instance,
        attempts: &mut Attempts,
    ) -> Option<Result<Option<Outcome>, RpcError>> {
        instance
            .call(async |rpc, caller| {
                let start = api::StartFlow {
                    client_id: Some(api::ClientId::new(self.client_id.clone()).unwrap()),
                    flow: self.class.to_owned(),
                    arguments: self.arguments.clone(),
                    incarnation: Some(*attempts.incarnation.get_or_insert(rpc.incarnation())),
                };
                let flow = rpc.start_flow(caller, start).await?.flow_id;
                let confirmed = attempts.flow.get_or_insert(flow.clone());
                assert_eq!(*confirmed, flow, "{} has started a second flow", self.client_id);
                let status = rpc.flow_status(caller, flow.clone(), WAIT).await?;
                if !status.state.is_finished() {
                    return Ok(None);
                }
                let flow: FlowId = flow.to_string().parse().unwrap();
                let history = world.history.read();
                let record = history.node(self.node.name);
                let (row, commit) = &record.flows[&flow];
                assert!(row.is_finished, "{} got a result before its commit", self.client_id);
                let is_covered = record.marked_commit(&instance.mark()) >= *commit;
                assert!(
                    is_covered,
                    "{} returned a result of commit {commit} before its mark",
                    instance.name
                );
                assert_eq!(row.status, format!("{:?}", status.state).to_uppercase());
                if row.status == "COMPLETED" {
                    let stored: Value =
                        serde_json::from_str(row.outcome.as_ref().unwrap()).unwrap();
                    assert_eq!(status.result.unwrap_or_default(), stored);
                }
                Ok(Some(Outcome::Finished(row.clone())))
            })
            .await
    }
}
