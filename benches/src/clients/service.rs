//! The same two modules as typed services.

use std::path::Path;

use async_trait::async_trait;
use mesh_service::{Context, Event, Handle, Service, Tool};

use super::sdk::Connector;
use crate::Result;
use crate::load::{Client, Order};

impl Event for Order {
    const NAME: &str = "m0.placed";
}

impl Tool for Order {
    const NAME: &str = "m1.echo";
    type Output = Self;
}

async fn handle(_: Context, order: Order) -> Result {
    order.handled();
    Ok(())
}

async fn echo(_: Context, order: Order) -> Result<Order> {
    Ok(order)
}

pub(crate) struct Services {
    sender: Handle,
    _receiver: Handle,
}

impl Services {
    pub(crate) async fn start(connector: &Connector<'_>, stores: Option<&Path>) -> Result<Self> {
        let sender = Service::new("m0").emits::<Order>().calls::<Order>();
        let receiver = Service::new("m1").on(handle).serve(echo);
        Ok(Self {
            sender: sender.start_on(connector.connect("m0", stores).await?).await?,
            _receiver: receiver.start_on(connector.connect("m1", stores).await?).await?,
        })
    }
}

#[async_trait]
impl Client for Services {
    async fn publish(&self, order: &Order) -> Result {
        self.sender.client().publish(order).await?;
        Ok(())
    }

    async fn call(&self, order: &Order) -> Result<Order> {
        Ok(self.sender.client().call(order).await?)
    }
}
