use mesh_core::port::ConnectionState;

use crate::context::{Case, CaseResult, Context, case, ensure, ensure_eq};

pub(super) const CASES: &[Case] = &[
    case!(capabilities_are_those_promised),
    case!(capabilities_stay_the_same),
    case!(states_begin_with_the_current_one),
    case!(states_end_with_closed),
];

async fn capabilities_are_those_promised(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let connection = fixture.join("mail").await?;
    let declared: Vec<_> = connection.transport().capabilities().iter().collect();
    let mut promised = context.promised();
    promised.sort_unstable();
    promised.dedup();
    ensure_eq!(declared, promised, "capabilities");
    Ok(())
}

async fn capabilities_stay_the_same(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let connection = fixture.join("mail").await?;
    let before = connection.transport().capabilities().clone();
    let _subscription = fixture.subscribe(&connection, "test.a").await?;
    fixture.flush(&connection).await?;
    let after = connection.transport().capabilities().clone();
    ensure_eq!(after, before, "capabilities after use");
    Ok(())
}

async fn states_begin_with_the_current_one(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let connection = fixture.join("mail").await?;
    fixture.flush(&connection).await?;
    for _reader in 0..2 {
        let mut states = connection.transport().states();
        let first = fixture.within("a state", states.next()).await?;
        ensure!(
            matches!(first, Some(ConnectionState::Connected)),
            "a connection in use begins with {first:?}"
        );
    }
    Ok(())
}

async fn states_end_with_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.live().await?;
    let connection = fixture.join("mail").await?;
    let mut early = connection.transport().states();
    let _connected = fixture.within("a state", early.next()).await?;
    fixture.close(&connection).await?;
    let mut late = connection.transport().states();
    for states in [&mut early, &mut late] {
        let mut last = None;
        while let Some(state) = fixture.within("the last state", states.next()).await? {
            ensure!(!matches!(last, Some(ConnectionState::Closed)), "{state:?} came after Closed");
            last = Some(state);
        }
        ensure!(matches!(last, Some(ConnectionState::Closed)), "the last state is {last:?}");
    }
    Ok(())
}
