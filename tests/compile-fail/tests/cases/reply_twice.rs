use mesh_core::message::Headers;
use mesh_core::port::Call;

async fn reply_twice(call: Call) {
    let _ = call.reply(Headers::default(), "{}".into()).await;
    let _ = call.reply(Headers::default(), "{}".into()).await;
}

fn main() {}
