//! `mesh-admin` and `mesh-server` on real servers: composed configurations, genesis, status and the supervisor.

mod composed;
mod drift;
mod fixture;
mod genesis;
mod interrupted;
mod load;
mod maintenance;
mod standalone;
mod status;
mod supervisor;
