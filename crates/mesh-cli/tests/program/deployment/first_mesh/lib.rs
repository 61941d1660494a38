use mesh_service::{Event, Tool};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub struct OrderPlaced {
    pub article: String,
}

impl Event for OrderPlaced {
    const NAME: &str = "shop.order.placed";
}

#[derive(Serialize, Deserialize)]
pub struct Count {}

impl Tool for Count {
    const NAME: &str = "stock.count";
    type Output = usize;
}
