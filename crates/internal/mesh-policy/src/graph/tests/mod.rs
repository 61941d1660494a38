mod build;
mod escaping;
mod rendering;

use mesh_manifest::Diagnostics;

use super::Graph;
use crate::compose::{ComposeOptions, Composition, Source};

/// A mesh file and its manifests, each with its file name.
#[derive(Clone, Debug)]
struct Files {
    mesh: String,
    manifests: Vec<(String, String)>,
}

impl Files {
    fn new(mesh: &str, manifests: &[(&str, &str)]) -> Self {
        let owned = |(file, text): &(&str, &str)| ((*file).to_owned(), (*text).to_owned());
        Self { mesh: mesh.to_owned(), manifests: manifests.iter().map(owned).collect() }
    }

    fn graph(&self) -> Graph {
        self.try_graph().unwrap_or_else(|diagnostics| panic!("{diagnostics}\n{self:?}"))
    }

    fn try_graph(&self) -> Result<Graph, Diagnostics> {
        let sources: Vec<Source<'_>> =
            self.manifests.iter().map(|(file, text)| Source { file, text }).collect();
        let mesh = Source { file: "mesh.toml", text: &self.mesh };
        Ok(Graph::new(&Composition::new(mesh, &sources, &ComposeOptions::default())?))
    }
}

/// Returns a mesh of five modules that exercises every feature of the graph.
fn shop() -> Files {
    Files::new(
        "nodes = [{ name = 'north' }, { name = 'south' }, { name = 'spare' }]
assignments = [
    { module = 'shop', manifest = 'shop.toml', nodes = ['north'] },
    { module = 'stock', manifest = 'stock.toml', nodes = ['south'] },
    { module = 'ledger', manifest = 'ledger.toml', nodes = ['south'] },
    { module = 'mail', manifest = 'mail.toml', nodes = ['south', 'north'] },
    { module = 'vault', manifest = 'vault.toml', nodes = [] },
]
people = [{ name = 'ada', administrator = true }, { name = 'bob', tools = ['stock.count', 'shop.absent'] }]
",
        &[
            (
                "shop.toml",
                "name = 'shop'\nversion = '1'\nemits = ['order.placed', 'order.lost']\ncalls = ['stock.count']\n",
            ),
            (
                "stock.toml",
                "name = 'stock'\nversion = '1'\nconsumes = ['shop.order.placed']\n\
                 tools = [{ name = 'count', description = 'Returns the stock level.' }]\n\
                 requires = [{ provision = 'rows' }]\n",
            ),
            (
                "ledger.toml",
                "name = 'ledger'\nversion = '1'\nconsumes = ['shop.order.placed', 'bank.paid']\n\
                 provides = [{ name = 'rows', credential = ['url'] }, { name = 'files', credential = ['a', 'b'] }]\n",
            ),
            (
                "mail.toml",
                "name = 'mail'\nversion = '1'\nemits = ['letter.sent']\nconsumes = ['shop.*.placed', 'mail.>']\n",
            ),
            (
                "vault.toml",
                "name = 'vault'\nversion = '1'\ntools = [{ name = 'open', description = 'Opens.' }]\n",
            ),
        ],
    )
}
