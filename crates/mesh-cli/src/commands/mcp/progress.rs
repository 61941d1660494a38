//! Progress notifications, which keep a client waiting for a slow tool.

use std::pin::pin;
use std::time::Duration;

use rmcp::model::{ProgressNotificationParam, ProgressToken};
use tokio::time::{Instant, timeout};

/// Well below the 60 s after which the official TypeScript client gives up by default.
const INTERVAL: Duration = Duration::from_secs(5);

/// Awaits `call`. If the client sent a `token`, calls `notify` periodically in the meantime.
///
/// Tools do not report their progress, so the value is the number of seconds since the start.
pub(super) async fn with_progress<T, Sent: Future>(
    call: impl Future<Output = T>,
    token: Option<ProgressToken>,
    notify: impl Fn(ProgressNotificationParam) -> Sent,
) -> T {
    let Some(token) = token else { return call.await };
    let start = Instant::now();
    let mut call = pin!(call);
    loop {
        if let Ok(output) = timeout(INTERVAL, &mut call).await {
            return output;
        }
        // Awaited here, so that the response cannot overtake a notification. A failure means that
        // the session is ending, which is no reason to abandon the call.
        let seconds = start.elapsed().as_secs_f64().floor();
        notify(ProgressNotificationParam::new(token.clone(), seconds)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use rmcp::model::NumberOrString;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn progress_increases_until_the_call_ends_and_needs_a_token() {
        let token = ProgressToken(NumberOrString::Number(7));
        for (requested, expected) in [(Some(token.clone()), vec![5.0, 10.0, 15.0]), (None, vec![])]
        {
            let sent = RefCell::new(Vec::new());
            let notify = |notification: ProgressNotificationParam| {
                assert_eq!(notification.progress_token, token);
                sent.borrow_mut().push(notification.progress);
                ready(())
            };
            with_progress(sleep(Duration::from_secs(17)), requested, notify).await;
            sleep(INTERVAL * 2).await;
            assert_eq!(sent.take(), expected);
        }
    }
}
