//! A source that closes a user's connections whenever its permissions change, as RabbitMQ 4.4.2 does.

use std::collections::BTreeMap;

use mesh_core::port::{Activity, Inventory, Processes, QueueInfo, Remains};
use mesh_core::topology::ConsumerRef;
use mesh_sdk::ToolCall;

use super::*;

type Result<T> = std::result::Result<T, TransportError>;

/// How long a change takes to reach the source. Meanwhile, every process checks the marker.
const LATENCY: Duration = Duration::from_millis(2500);

type Observer = dyn Fn(&Principal, Restrictions) + Send + Sync;

struct Disconnecting {
    inner: Arc<dyn BrokerAccounts>,
    clock: ManualClock,
    /// Called just before a user's connections are closed.
    on_change: Box<Observer>,
}

impl std::fmt::Debug for Disconnecting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.inner.fmt(f)
    }
}

#[async_trait::async_trait]
impl BrokerAccounts for Disconnecting {
    async fn restrict(&self, user: &Principal, restrictions: Restrictions) -> Result<()> {
        if self.restrictions(user).await? == Some(restrictions) {
            return Ok(());
        }
        self.clock.sleep(LATENCY).await;
        (self.on_change)(user, restrictions);
        self.inner.restrict(user, restrictions).await?;
        self.inner.disconnect(user).await
    }

    async fn restrictions(&self, user: &Principal) -> Result<Option<Restrictions>> {
        self.inner.restrictions(user).await
    }

    async fn connections(&self, user: &Principal) -> Result<Vec<String>> {
        self.inner.connections(user).await
    }

    async fn disconnect(&self, user: &Principal) -> Result<()> {
        self.inner.disconnect(user).await
    }

    async fn remove_user(&self, user: &Principal) -> Result<()> {
        self.inner.remove_user(user).await
    }

    async fn processes(&self) -> Result<BTreeMap<Principal, Processes>> {
        self.inner.processes().await
    }

    async fn queue(&self, consumer: &ConsumerRef) -> Result<Option<QueueInfo>> {
        self.inner.queue(consumer).await
    }

    async fn inventory(&self) -> Result<Inventory> {
        self.inner.inventory().await
    }

    async fn remains(&self) -> Result<Remains> {
        self.inner.remains().await
    }

    async fn activity(&self) -> Result<Activity> {
        self.inner.activity().await
    }
}

fn disconnecting(
    rehearsal: &Rehearsal,
    mesh: Mesh,
    clock: &ManualClock,
    on_change: impl Fn(&Principal, Restrictions) + Send + Sync + 'static,
) -> Cutover {
    let ports = rehearsal.ports();
    let source = Disconnecting {
        inner: ports.accounts,
        clock: clock.clone(),
        on_change: Box::new(on_change),
    };
    Cutover::new(mesh, Ports { accounts: Arc::new(source), ..ports })
}

impl Context {
    fn disconnecting(&self) -> Cutover {
        disconnecting(&self.rehearsal, mesh(""), &self.clock, |_, _| {})
    }
}

#[test]
fn switch_interrupts_no_handler() {
    scenario(async |context, _| {
        let _replicas = [context.remote_mail().await, context.remote_mail().await];
        context.arm().await;
        context.publish(SLOW).await;
        let mailed = Arc::clone(&context.mailed);
        let check = move |name: &Principal, _| {
            assert!(*name != user("n1.mail") || *mailed.lock() == [SLOW], "mail is still busy");
        };
        let cutover = disconnecting(&context.rehearsal, mesh(""), &context.clock, check);
        assert_complete(cutover.switch(NOBODY).await, Phase::Switched);
        context.assert_mailed(&[SLOW]).await;
    });
}

#[test]
fn switch_and_rollback_interrupt_no_call() {
    scenario(async |context, _| {
        let mail = context.mail().await;
        let clock = context.clock.clone();
        let send = move |_: ToolCall| {
            let clock = clock.clone();
            async move {
                clock.sleep(SECOND * 4).await;
                Ok(())
            }
        };
        mail.handle("send", send).await.unwrap();
        let audit = broker(context.rehearsal.connect(user("n1.audit")).unwrap());
        context.arm().await;

        // A call starts every 333 ms, for longer than both commands take.
        let call = async |number: u32| {
            context.clock.sleep(SECOND / 3 * number).await;
            audit.request::<_, _, ()>(("mail", "send"), &()).await
        };
        let calls = futures_util::future::join_all((0..180).map(call));
        let commands = async {
            context.clock.sleep(SECOND).await;
            assert_complete(context.disconnecting().switch(NOBODY).await, Phase::Switched);
            assert_complete(context.disconnecting().rollback().await, Phase::Idle);
        };
        let (results, ()) = tokio::join!(calls, commands);
        assert_eq!(results.iter().position(std::result::Result::is_err), None, "{results:?}");
    });
}

#[test]
fn rollback_pauses_the_appends_of_an_ordered_module_while_it_is_disconnected() {
    let manifest = "name = 'shop'\nversion = '1'\nemits = ['sold']\nconsumes = ['shop.sold']\n\
        delivery.ordered = true";
    let manifest = ModuleManifest::parse("shop", manifest).unwrap();
    let mesh = Mesh::on_one_node(&"n1".parse().unwrap(), [manifest.clone()]).unwrap();
    let clock = ManualClock::new();
    Executor::new(clock.clone()).unwrap().run(async {
        let rehearsal = Rehearsal::start(mesh.clone(), Arc::new(clock.clone())).await.unwrap();
        let connection = rehearsal.connect(user("n1.shop")).unwrap();
        let shop = Broker::builder(connection).manifest(&manifest).build().unwrap();
        let options = SubscribeOptions::new(Filter::new("shop.sold").unwrap());
        shop.subscribe(options.ordered_by(|_| 0), async |_: ReceivedEvent| Ok(())).await.unwrap();
        rehearsal.cutover().arm().await.unwrap();
        assert_complete(rehearsal.cutover().switch(NOBODY).await, Phase::Switched);

        let latest_confirm = Arc::new(Mutex::new(clock.monotonic()));
        let longest_wait = Mutex::new(Duration::ZERO);
        let publish = async {
            loop {
                shop.publish("sold", &1).await.unwrap();
                let now = clock.monotonic();
                let wait = now - std::mem::replace(&mut *latest_confirm.lock(), now);
                let longest = wait.max(*longest_wait.lock());
                *longest_wait.lock() = longest;
                clock.sleep(SECOND / 20).await;
            }
        };
        let (time, latest) = (clock.clone(), Arc::clone(&latest_confirm));
        let check = move |name: &Principal, restrictions| {
            if *name == user("n1.shop") && restrictions == Restrictions::default() {
                assert!(time.monotonic() - *latest.lock() >= LATENCY, "shop is still publishing");
            }
        };
        let cutover = disconnecting(&rehearsal, mesh, &clock, check);
        let rollback = async {
            assert_complete(cutover.rollback().await, Phase::Idle);
            clock.sleep(SECOND * 5).await;
        };
        tokio::select! { biased; () = rollback => {}, () = publish => {} }
        // The pause ends with the change, and not only when it expires.
        let longest = longest_wait.into_inner();
        assert!(longest < SECOND * 3, "{longest:?}");
    });
}
