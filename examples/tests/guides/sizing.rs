//! The service in `docs/guides/sizing.md`.

use mesh_service::sdk::core::identity::Principal;
use mesh_service::{Context, Event, Result, Service};
use serde::{Deserialize, Serialize};

#[derive(Deserialize)]
struct Payment {
    account: usize,
}

impl Event for Payment {
    const NAME: &str = "shop.paid";
}

#[derive(Serialize)]
struct Booked {
    account: usize,
}

impl Event for Booked {
    const NAME: &str = "ledger.booked";
}

async fn book(context: Context, payment: Payment) -> Result {
    let owner = ["n1", "n2", "n3"][payment.account % 3];
    if let Principal::Module { node, .. } = context.client().broker().principal()
        && node.as_str() == owner
    {
        context.publish(&Booked { account: payment.account }).await?;
    }
    Ok(())
}

fn ledger() -> Service {
    Service::new("ledger").on_ordered(book, |payment| payment.account).emits::<Booked>()
}

// `ledger` is only compiled.
const _: fn() -> Service = ledger;
