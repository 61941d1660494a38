//! The commands for people, against `mesh up` and a module that runs in the test process.

mod mcp;
mod tool;

use std::future::{pending, ready};

use mesh_core::tool::ToolFailure;
use mesh_sdk::{Broker, ToolCall};
use serde_json::json;
use serde_json::value::{RawValue, to_raw_value};

use super::*;

/// Ada may call every tool except `restock`, Bob only `count`, and Root all of them.
pub(super) const PEOPLE: &str = "people = [
  { name = 'ada', tools = ['stock.count', 'stock.echo', 'stock.fail', 'stock.hang', 'stock.idle'] },
  { name = 'bob', tools = ['stock.count'] },
  { name = 'root', administrator = true },";

/// The manifest of `stock`, whose tools [`Project::serve_stock`] serves.
pub(super) const STOCK: &str = "name = 'stock'\nversion = '1'\nconsumes = ['shop.order.placed']
tools = [
  { name = 'count', description = 'Returns the number of articles.', repeatable = true, \
    input.properties.article.type = 'string', output.type = 'object' },
  { name = 'echo', description = 'Returns its input.' },
  { name = 'fail', description = 'Always fails.' },
  { name = 'hang', description = 'Never replies.', timeout = '1s' },
  { name = 'idle', description = 'Has no responder.' },
  { name = 'restock', description = 'Orders articles.' },
]";
const STOCK_FILE: &str = ".mesh/credentials/n1.stock.json";

impl Project {
    /// Runs `mesh up` on the mesh from `mesh init`, with [`PEOPLE`] and [`STOCK`]. Issues
    /// `ada.age`, which is sealed to `ada.key`, and the plain `bob.json`. There are no contexts.
    fn up_with_people() -> (Self, Supervisor) {
        let project = Self::initialised();
        project.edit("mesh.toml", "people = [", PEOPLE);
        project.write("modules/stock.toml", STOCK);
        let up = project.up_without_host();
        let recipient = project.ok(&["operator keygen ada.key"]);
        project.ok(&["operator issue ada --recipient", &recipient]);
        project.ok(&["operator issue bob --plain"]);
        project.write("ada.age", project.read(".mesh/credentials/person.ada.json.age"));
        project.write("bob.json", project.read(".mesh/credentials/person.bob.json"));
        (project, up)
    }

    /// Serves the tools of [`STOCK`] except `idle`, until the broker is dropped. The test needs a
    /// multi-threaded runtime.
    pub(super) async fn serve_stock(&self, credential: &str) -> Broker {
        let connection = mesh_sdk::connect_without_store(self.path(credential)).await.unwrap();
        let stock = Broker::builder(connection).build().unwrap();
        let details = to_raw_value(&json!({ "missing": 2 })).unwrap();
        let failure = ToolFailure::new("STOCK.EMPTY", "sold out").with_details(details);
        stock.handle("count", |_| ready(Ok(json!({ "count": 3 })))).await.unwrap();
        stock.handle("echo", |call: ToolCall| ready(call.decode::<Box<RawValue>>())).await.unwrap();
        stock.handle("fail", move |_| ready(Err::<(), _>(failure.clone()))).await.unwrap();
        stock.handle("hang", |_| pending::<Result<(), _>>()).await.unwrap();
        stock.handle("restock", |_| ready(Ok("ordered"))).await.unwrap();
        stock
    }
}
