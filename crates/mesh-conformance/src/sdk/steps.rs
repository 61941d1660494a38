//! Interprets the steps of one case. Errors are messages for the driver's author.

use std::time::Duration;

use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::sdk::compare::{Comparer, show};
use crate::sdk::driver::Driver;
use crate::sdk::fixture::{Fixture, Step, Variables, remove_nulls, substitute};
use crate::sdk::proxy::Proxy;
use crate::sdk::test_mesh::BrokerKind;
use crate::sdk::wire::{Message, POLL_INTERVAL, Sender, Source, Wire, WireError};

const NO_PROXY: &str = "this step needs a case with `proxy`";

pub(crate) struct Interpreter<'a> {
    pub(crate) driver: &'a mut Driver,
    pub(crate) wire: &'a mut dyn Wire,
    pub(crate) proxy: Option<Proxy>,
    pub(crate) fixture: &'a Fixture,
    pub(crate) broker: BrokerKind,
    pub(crate) timeout: Duration,
    pub(crate) password: &'a str,
    pub(crate) variables: Variables,
    pub(crate) comparer: Comparer,
    /// What the current step is waiting for.
    pub(crate) awaited: String,
}

impl Interpreter<'_> {
    /// Reads `hello`, runs the steps, and stops the driver.
    pub(crate) async fn run(&mut self, steps: &[Step]) -> Result<(), String> {
        let hello = Step::Expect(json!({"type": "hello"}));
        self.step("at the start", &hello).await?;
        for (step, number) in steps.iter().zip(1..) {
            self.step(&format!("step {number}"), step).await?;
        }
        if self.driver.is_running() {
            self.step("after the last step", &Step::Stop).await?;
        }
        Ok(())
    }

    async fn step(&mut self, label: &str, step: &Step) -> Result<(), String> {
        let timeout = self.timeout;
        match tokio::time::timeout(timeout, self.execute(step)).await {
            Ok(result) => result.map_err(|error| format!("{label}: {error}")),
            Err(_) => {
                Err(format!("{label}: timed out after {timeout:?} waiting for {}", self.awaited))
            }
        }
    }

    async fn execute(&mut self, step: &Step) -> Result<(), WireError> {
        self.awaited = "the broker".to_owned();
        match step {
            Step::Connect => {
                self.driver.send(&json!({"type": "connect"})).await;
                self.expect(json!({"type": "ok"})).await?;
            }
            Step::Send(command) => self.driver.send(&substitute(command, &self.variables)).await,
            Step::Expect(lines) => self.expect(substitute(lines, &self.variables)).await?,
            Step::Inject(message) => self.inject(self.message(message)).await?,
            Step::Redirect(address) => {
                let address = substitute(address, &self.variables);
                self.wire.redirect(address.as_str().unwrap_or_default()).await?;
            }
            Step::Observe(message) => self.observe(self.message(message)).await?,
            Step::Backlog(count) => self.await_backlog(*count).await?,
            Step::Mode(mode) => self.wire.set_mode(*mode).await?,
            Step::Stall => self.proxy.as_ref().ok_or(NO_PROXY)?.stall(),
            Step::Impersonate => {
                self.awaited = "the driver to reconnect and refuse the certificate".to_owned();
                let proxy = self.proxy.as_mut().ok_or(NO_PROXY)?;
                proxy.impersonate(self.broker, self.password).await?;
            }
            Step::Stop => {
                self.awaited = "the driver to exit at the end of its input".to_owned();
                self.driver.stop().await?;
            }
            Step::Kill => self.driver.kill().await,
        }
        Ok(())
    }

    fn message(&self, step: &Value) -> Value {
        substitute(&self.fixture.message(step, self.broker), &self.variables)
    }

    /// Expects one line, or a list of lines in any order.
    async fn expect(&mut self, lines: Value) -> Result<(), String> {
        let mut lines = if let Value::Array(lines) = lines { lines } else { vec![lines] };
        while let Some(first) = lines.first() {
            self.awaited = format!("the line {}", show(first));
            let actual = self.driver.receive().await?;
            if actual.to_string().contains(self.password) {
                return Err(format!("the driver printed its password: {actual}"));
            }
            let has_type = |line: &&Value| line["type"] == actual["type"];
            let Some(closest) = lines.iter().find(has_type) else {
                let expected = show(first);
                let actual = show(&actual);
                return Err(format!("wrong line\n  - expected {expected}\n  + actual   {actual}"));
            };
            let is_match = |line| self.comparer.diff("", line, &actual).is_empty();
            match lines.iter().position(is_match) {
                Some(index) => drop(lines.remove(index)),
                None => return self.compare("line", closest, &actual),
            }
        }
        Ok(())
    }

    async fn inject(&mut self, mut message: Value) -> Result<(), WireError> {
        let sender = Sender::deserialize(message["from"].take())?;
        remove_nulls(&mut message);
        if let Some(json) = message.as_object_mut().and_then(|fields| fields.remove("json")) {
            message["body"] = json.to_string().into();
        }
        self.wire.inject(sender, Message::deserialize(message)?).await?;
        self.variables.insert("sequence".to_owned(), self.wire.last_sequence().into());
        Ok(())
    }

    async fn observe(&mut self, mut expected: Value) -> Result<(), WireError> {
        self.awaited = format!("the message {}", show(&expected));
        let message = self.wire.observe(Source::deserialize(expected["on"].take())?).await?;
        let mut actual = serde_json::to_value(&message)?;
        if expected.get("json").is_some() {
            actual["json"] = serde_json::from_str(&message.body).unwrap_or_default();
        }
        self.compare("message", &expected, &actual)?;
        for (name, value) in message.properties {
            if let Some(previous) = self.variables.insert(name.clone(), value.into()) {
                self.variables.insert(format!("previous-{name}"), previous);
            }
        }
        Ok(())
    }

    async fn await_backlog(&mut self, expected: u64) -> Result<(), WireError> {
        loop {
            let actual = self.wire.backlog(self.driver.is_running()).await?;
            if actual == expected {
                return Ok(());
            }
            self.awaited = format!("{expected} unacknowledged events; the broker has {actual}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn compare(&mut self, kind: &str, expected: &Value, actual: &Value) -> Result<(), String> {
        let diff = self.comparer.diff("", expected, actual).join("\n");
        if diff.is_empty() {
            return Ok(());
        }
        Err(format!("the {kind} differs\n{diff}\nthe whole {kind}: {}", show(actual)))
    }
}
