//! The steps of a rehearsed cutover.

use std::collections::BTreeSet;

use mesh_cutover::{CutoverError, Status};

use super::{TestMesh, fail};

/// A subcommand of `mesh cutover`, for [`TestMesh::cutover`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CutoverStep {
    /// Gives each module credentials for both brokers.
    Arm,
    /// Moves the traffic to the target broker.
    Switch,
    /// Moves the traffic back to the source broker.
    Rollback,
    /// Disconnects the mesh from the source broker.
    Finish,
}

/// An error from [`TestMesh::cutover`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RehearsalError {
    /// The step gave up waiting for these conditions.
    #[error("the cutover step did not complete: {}; check that the test starts every module", .0.join("; "))]
    Incomplete(Vec<String>),
    /// The step was refused, or a broker failed.
    #[error(transparent)]
    Cutover(#[from] CutoverError),
}

impl TestMesh {
    /// Runs one step of a cutover to completion, with the production orchestrator.
    ///
    /// ```
    /// # use mesh_testkit::mesh::{CutoverStep, TestMesh};
    /// # async fn test(shop: mesh_service::Service) -> Result<(), Box<dyn std::error::Error>> {
    /// let mesh = TestMesh::from_file("mesh.toml").await?.with_cutover().await?;
    /// mesh.start(shop).await?;
    /// mesh.cutover(CutoverStep::Arm).await?;
    /// mesh.cutover(CutoverStep::Switch).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails unless the step completes, for example because a module has not started.
    ///
    /// # Panics
    /// Panics if the mesh was created without [`with_cutover`](Self::with_cutover).
    pub async fn cutover(&self, step: CutoverStep) -> Result<Status, RehearsalError> {
        let Some(rehearsal) = &self.rehearsal else {
            fail("cannot run a cutover on one broker; call `with_cutover` first")
        };
        let cutover = rehearsal.cutover();
        let skipped_users = BTreeSet::new();
        let status = match step {
            CutoverStep::Arm => self.run_until(cutover.arm()).await?,
            CutoverStep::Switch => self.run_until(cutover.switch(&skipped_users)).await?,
            CutoverStep::Rollback => self.run_until(cutover.rollback()).await?,
            CutoverStep::Finish => self.run_until(cutover.finish(&skipped_users)).await?,
        };
        if !status.complete {
            let conditions = status.waiting_for.into_iter().map(|waiting| waiting.message);
            return Err(RehearsalError::Incomplete(conditions.collect()));
        }
        Ok(status)
    }
}
