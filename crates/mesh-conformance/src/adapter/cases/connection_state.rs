//! Cases for `Transport::capabilities` and `Transport::states`.

use mesh_core::port::ConnectionState;

use crate::adapter::context::{Case, CaseResult, Context, case, ensure, ensure_eq};

pub(super) const CASES: &[Case] = &[
    case!(capabilities_match_expected_set),
    case!(capabilities_are_constant),
    case!(states_start_with_current_state),
    case!(states_end_with_closed),
];

async fn capabilities_match_expected_set(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let connection = fixture.connect_module("mail").await?;
    let declared: Vec<_> = connection.transport().capabilities().iter().collect();
    let mut expected = context.capabilities();
    expected.sort_unstable();
    expected.dedup();
    ensure_eq!(declared, expected, "capabilities");
    Ok(())
}

async fn capabilities_are_constant(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let connection = fixture.connect_module("mail").await?;
    let before = connection.transport().capabilities().clone();
    let _subscription = fixture.subscribe(&connection, "test.a").await?;
    fixture.flush(&connection).await?;
    let after = connection.transport().capabilities().clone();
    ensure_eq!(after, before, "capabilities after use");
    Ok(())
}

async fn states_start_with_current_state(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let connection = fixture.connect_module("mail").await?;
    fixture.flush(&connection).await?;
    for _reader in 0..2 {
        let mut states = connection.transport().states();
        let first = fixture.with_timeout("a state", states.next()).await?;
        ensure!(
            matches!(first, Some(ConnectionState::Connected)),
            "the first state of an open connection is {first:?}"
        );
    }
    Ok(())
}

async fn states_end_with_closed(context: &Context<'_>) -> CaseResult {
    let fixture = context.start_core().await?;
    let connection = fixture.connect_module("mail").await?;
    let mut early = connection.transport().states();
    let _connected = fixture.with_timeout("a state", early.next()).await?;
    fixture.close(&connection).await?;
    let mut late = connection.transport().states();
    for states in [&mut early, &mut late] {
        let mut last = None;
        while let Some(state) = fixture.with_timeout("the last state", states.next()).await? {
            ensure!(
                !matches!(last, Some(ConnectionState::Closed)),
                "{state:?} was reported after Closed"
            );
            last = Some(state);
        }
        ensure!(matches!(last, Some(ConnectionState::Closed)), "the last state is {last:?}");
    }
    Ok(())
}
