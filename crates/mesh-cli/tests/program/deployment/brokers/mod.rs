//! Brokers that someone else has configured, as `docs/reference/brokers.md` lists them. With each
//! setting, mesh either works or names the setting.

mod nats;
mod rabbitmq;
mod rabbitmq_releases;

use super::first_mesh::Terminal;
use super::standalone::Bus;
use super::*;

impl Bus {
    /// Starts a service, and checks that it gets an event and a call.
    fn assert_works(&self) -> Terminal {
        let replica = self.start(0);
        self.wait_for_http(0, "/readyz", "200 OK");
        self.place(1);
        self.wait_for_handled("1\n");
        assert_eq!(self.mesh("tool call stock.ping"), "\"pong\"\n");
        assert_contains!(self.mesh("status"), "standalone.stock", "\nhealthy");
        replica
    }

    /// Starts a service, and waits until its log contains `text`.
    fn assert_logs(&self, text: &str) -> Terminal {
        let replica = self.start(0);
        block_until(|| {
            let log = self.project.read("log-0");
            if log.contains(text) { Ok(()) } else { Err(format!("expected {text:?} in:\n{log}")) }
        });
        replica
    }
}

impl Project {
    /// Runs `mesh status`, and returns its output whatever the exit code.
    pub(super) fn any_status(&self) -> String {
        let output = self.command(&["status"]).output().unwrap();
        text(&output.stdout) + &text(&output.stderr)
    }
}
