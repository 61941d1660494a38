//! Answers that are owed while time passes and while the server reads its file again: scoped, an answer has nothing
//! that could run out; with `allow_responses` it is a budget, which has (protocol §4; case A9).

use std::time::{Duration, Instant};

use mesh_core::permissions::{Answers, Responses};
use mesh_tests::servers::nats::RawNats;

use crate::bed::Bed;
use crate::people::{answering, with};

const INTERVAL: Duration = Duration::from_millis(200);

fn allow_responses(max: u32, expires: Duration) -> Answers {
    Answers::AllowResponses(Responses { max, expires })
}

/// A call that `tool` has heard and not answered.
struct Owed {
    tool: RawNats,
    caller: RawNats,
    reply: String,
}

impl Owed {
    async fn at(bed: &Bed) -> Self {
        let mut tool = bed.admitted("tool.n1").await;
        tool.subscribe("mesh.tools.tool.slow", Some("serve")).await.unwrap();
        assert_eq!(tool.settle().await.unwrap().errors, [""; 0]);
        let mut caller = bed.admitted("caller.n1").await;
        caller.subscribe("_INBOX.caller.n1.>", None).await.unwrap();
        let reply = format!("_INBOX.caller.n1.tool.{:032x}", 7);
        caller.publish("mesh.tools.tool.slow", Some(&reply), &[], b"?").await.unwrap();
        assert_eq!(caller.settle().await.unwrap().errors, [""; 0]);
        let asked = tool.next().await.unwrap().reply.unwrap();
        Self { tool, caller, reply: asked }
    }

    /// Answers, and says whether the server let it through; nobody hears an answer that it did not.
    async fn answer(&mut self) -> bool {
        self.tool.publish(&self.reply, None, &[], b"!").await.unwrap();
        let errors = self.tool.settle().await.unwrap().errors;
        let heard = self.caller.settle().await.unwrap().messages.len();
        match errors.as_slice() {
            [] => assert_eq!(heard, 1, "what is let through is heard"),
            [one] => {
                let refusal = format!("Permissions Violation for Publish to \"{}\"", self.reply);
                assert!(one.eq_ignore_ascii_case(&refusal), "{one}");
                assert_eq!(heard, 0, "what is refused is not heard");
            }
            more => panic!("{more:?}"),
        }
        errors.is_empty()
    }
}

/// Whether an answer that was owed while the file was read again is let through.
async fn outlives_a_reload(answers: Answers) -> bool {
    let base = answering(answers);
    let mut bed = Bed::raise(base.clone(), INTERVAL).await;
    let mut owed = Owed::at(&bed).await;
    bed.write(with(&base, "late"));
    bed.admitted("late").await;
    bed.reloaded().await;
    owed.answer().await
}

#[tokio::test]
async fn an_answer_that_was_owed_at_a_reload_is_let_through_where_answers_are_scoped() {
    assert!(outlives_a_reload(Answers::Scoped).await);
}

/// Each reload makes the server forget who was asked. A mesh that chooses `allow_responses` loses the calls that are
/// under way whenever somebody is added.
#[tokio::test]
async fn an_answer_that_was_owed_at_a_reload_is_lost_with_allow_responses() {
    assert!(!outlives_a_reload(allow_responses(1, Duration::from_secs(60))).await);
}

/// For how long a call is answered again and again: until it is refused, or this is over.
async fn answerable_for(answers: Answers, most: Duration) -> Duration {
    let bed = Bed::raise(answering(answers), INTERVAL).await;
    // Before the call is: what is measured is not less than what the server counts.
    let began = Instant::now();
    let mut owed = Owed::at(&bed).await;
    assert!(owed.answer().await, "the first answer is in time");
    while began.elapsed() < most {
        if !owed.answer().await {
            return began.elapsed();
        }
        // The pace of the answers, which all have to be within the budget.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    most
}

#[tokio::test]
async fn an_answer_later_than_its_budget_lasts_is_refused_with_allow_responses() {
    let expires = Duration::from_secs(2);
    let most = Duration::from_secs(60);
    let lasted = answerable_for(allow_responses(1000, expires), most).await;
    assert!(lasted >= expires && lasted < most, "{lasted:?}");
}

/// So a tool may take as long as its caller waits.
#[tokio::test]
async fn an_answer_of_any_age_is_let_through_where_answers_are_scoped() {
    let most = Duration::from_secs(4);
    assert_eq!(answerable_for(Answers::Scoped, most).await, most);
}
