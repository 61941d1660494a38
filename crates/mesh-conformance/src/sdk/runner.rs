//! Runs each claimed case with a new driver.

use std::ffi::OsString;
use std::time::Duration;
use std::{fs, future, io};

use futures_util::FutureExt as _;
use mesh_core::credential::{Credential, Login, ServerAddress};
use mesh_core::event::Event;
use mesh_core::name::SdkName;
use mesh_manifest::SdkCapability;
use serde::Deserialize as _;
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::timeout;

use crate::sdk::compare::{Comparer, show};
use crate::sdk::driver::Driver;
use crate::sdk::fixture::{Case, Fixture, Variables, remove_nulls, substitute};
use crate::sdk::impostor::PASSWORD_SENT;
use crate::sdk::protocol::{MANIFEST_ENV_VAR, Output, VERSION};
use crate::sdk::proxy::Proxy;
use crate::sdk::report::{CapabilityReport, CaseReport, Report, Status};
use crate::sdk::steps::Interpreter;
use crate::sdk::test_mesh::{Environment, SAMPLE_MANIFEST};
use crate::sdk::wire::{Wire, WireError};

/// The suggested time limit for each step of a case.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);
/// The first case, which only connects. If it fails, the others are skipped.
const CONNECT_CASE: &str = "connects-with-credential";
/// Replaces the password in a failure.
const REDACTED: &str = "[redacted]";

/// An error that prevents a [`Report`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The driver did not start, or did not print a valid `hello`. The text is escaped.
    #[error("{0}")]
    Driver(String),
    /// A selected case does not exist, or does not apply to the broker or the claimed capabilities.
    #[error("there is no case `{0}` for this broker and the driver's capabilities")]
    UnknownCase(String),
    /// The runner's own files or broker connection failed.
    #[error("cannot prepare a case: {0}")]
    Setup(#[from] WireError),
}

/// Runs the cases of each capability that the driver claims. `command` is the driver's program and
/// arguments, and `timeout` limits each step. Dropping the future kills the driver.
///
/// If `selected` is not empty, only the cases with these names run, and no capability passes.
///
/// # Errors
/// Returns a [`RunError`] if the cases cannot run. A failed case is part of the [`Report`].
pub async fn run(
    command: &[OsString],
    environment: &Environment,
    wire: &mut dyn Wire,
    timeout: Duration,
    selected: &[String],
) -> Result<Report, RunError> {
    let runner = Runner::new(command, environment, timeout)?;
    let (sdk, claimed) = runner.read_claims().await?;
    let mut can_connect = claimed.contains(&SdkCapability::Connection);
    let mut capabilities = Vec::new();
    for (capability, fixture) in runner.load_fixtures(&claimed, selected)? {
        let is_claimed = claimed.contains(&capability);
        let mut cases = Vec::new();
        for case in &fixture.cases {
            if !is_claimed || !can_connect {
                break;
            }
            let failure = runner.run_case(&fixture, case, wire).await?.err();
            if case.name == CONNECT_CASE {
                can_connect = failure.is_none();
            }
            cases.push(CaseReport {
                name: case.name.clone(),
                rule: case.rule.clone(),
                failure,
                unsupported_steps: runner.unsupported_steps(case),
            });
        }
        let status = match is_claimed {
            false => Status::NotClaimed,
            true if can_connect && cases.iter().all(|case| case.failure.is_none()) => {
                if selected.is_empty() { Status::Passed } else { Status::Incomplete }
            }
            true => Status::Failed,
        };
        capabilities.push(CapabilityReport { capability, status, cases });
    }
    Ok(Report { sdk, broker: environment.broker, capabilities })
}

struct Runner<'a> {
    command: &'a [OsString],
    environment: &'a Environment,
    timeout: Duration,
    /// The driver's credential document, and the login and the address in its URL.
    credential: Value,
    login: Login,
    address: ServerAddress,
    variables: Variables,
}

impl<'a> Runner<'a> {
    fn new(
        command: &'a [OsString],
        environment: &'a Environment,
        timeout: Duration,
    ) -> Result<Self, WireError> {
        let read_login = |path| -> Result<Login, WireError> {
            let credential = Credential::parse(fs::read(path)?)?;
            let login = credential.url().server().and_then(|server| server.login());
            Ok(login.ok_or("a credential has no login")?.clone())
        };
        let document = fs::read(&environment.sample)?;
        let login = read_login(&environment.sample)?;
        let sample = Credential::parse(&document)?;
        let address = sample.url().server().ok_or("the sample credential has no server")?.into();
        let pins = sample.trust().pins().ok_or("the sample credential has no fingerprint")?;
        let pin = pins.iter().take(1).flat_map(|pin| pin.as_bytes());
        let pin: Vec<_> = pin.map(|byte| format!("{byte:02X}")).collect();
        let credential: Value = serde_json::from_slice(&document)?;
        let variables = [
            ("node", environment.node.as_str()),
            ("fingerprint-with-colons", &pin.join(":")),
            ("url", credential["url"].as_str().unwrap_or_default()),
            // The quotes make this body one byte too long.
            ("oversized-body", &format!("\"{}\"", "x".repeat(Event::MAX_DATA_BYTES - 1))),
            ("sample-user", login.user()),
            ("peer-user", read_login(&environment.peer)?.user()),
            ("controller-user", read_login(&environment.controller_edge)?.user()),
        ]
        .map(|(name, value)| (name.to_owned(), value.into()))
        .into();
        Ok(Self { command, environment, timeout, credential, login, address, variables })
    }

    /// Returns the cases of each capability that apply to the broker and are `selected`.
    fn load_fixtures(
        &self,
        claimed: &[SdkCapability],
        selected: &[String],
    ) -> Result<Vec<(SdkCapability, Fixture)>, RunError> {
        let mut unknown = selected.to_vec();
        let mut fixtures = Vec::new();
        for capability in SdkCapability::ALL {
            let mut fixture = Fixture::load(capability).map_err(WireError::from)?;
            fixture.cases.retain(|case| {
                let is_for_broker = case.broker.is_none_or(|only| only == self.environment.broker);
                if !is_for_broker || !claimed.contains(&capability) {
                    return false;
                }
                let names = [case.name.clone(), format!("{capability}/{}", case.name)];
                unknown.retain(|name| !names.contains(name));
                selected.is_empty() || selected.iter().any(|name| names.contains(name))
            });
            fixtures.push((capability, fixture));
        }
        unknown.pop().map_or(Ok(fixtures), |name| Err(RunError::UnknownCase(name)))
    }

    /// Starts a driver only to read its `hello`.
    async fn read_claims(&self) -> Result<(SdkName, Vec<SdkCapability>), RunError> {
        let (_files, mut driver) = self.start(&Case::default(), None)?;
        let error = match timeout(self.timeout, driver.receive()).await {
            Ok(Ok(line)) => match Output::deserialize(&line) {
                Ok(Output::Hello { protocol: VERSION, sdk, capabilities }) => match sdk.parse() {
                    Ok(sdk) => return Ok((sdk, capabilities)),
                    Err(error) => format!("invalid `sdk` in {}: {error}", show(&line)),
                },
                _ => format!("expected `hello` with protocol {VERSION}, found {}", show(&line)),
            },
            Ok(Err(error)) => error,
            Err(_) => {
                format!("timed out after {:?} waiting for the driver's `hello`", self.timeout)
            }
        };
        Err(RunError::Driver(self.explain(driver, error).await))
    }

    /// Returns how many of the case's final steps cannot run on this broker.
    fn unsupported_steps(&self, case: &Case) -> usize {
        if self.environment.denies_subjects { 0 } else { case.denial_steps }
    }

    /// Returns the case's own result, unless it cannot run.
    async fn run_case(
        &self,
        fixture: &Fixture,
        case: &Case,
        wire: &mut dyn Wire,
    ) -> Result<Result<(), String>, RunError> {
        let broker = self.environment.broker;
        timeout(self.timeout.max(DEFAULT_TIMEOUT), wire.reset())
            .await
            .map_err(WireError::from)??;
        let (url, password_received) = if let Some(impostor) = case.impostor {
            let (url, server) = impostor.start(broker, self.login.user()).await?;
            (Some(url), server.left_future())
        } else {
            (None, future::pending().right_future())
        };
        let proxied = if case.proxy { Some(self.start_proxy().await?) } else { None };
        let (proxy_url, proxy) = proxied.unzip();
        let (_files, mut driver) = self.start(case, url.or(proxy_url))?;
        let password = self.login.password().expose();
        let mut interpreter = Interpreter {
            driver: &mut driver,
            wire,
            proxy,
            fixture,
            broker,
            timeout: self.timeout.saturating_add(Duration::from_secs(case.extra_seconds)),
            password,
            variables: self.variables.clone(),
            comparer: Comparer::default(),
            awaited: String::new(),
        };
        let supported = case.steps.len().saturating_sub(self.unsupported_steps(case));
        let result = tokio::select! {
            biased;
            () = password_received => Err(PASSWORD_SENT.to_owned()),
            result = interpreter.run(&case.steps[..supported]) => result,
        };
        if let Err(failure) = result {
            return Ok(Err(self.explain(driver, failure).await));
        }
        // This text includes the end of stderr.
        let leak = driver.explain("the driver logged its password".to_owned()).await;
        Ok(if leak.contains(password) { Err(leak.replace(password, REDACTED)) } else { Ok(()) })
    }

    /// Starts a proxy for the broker, and returns the credential's URL with the proxy's address.
    async fn start_proxy(&self) -> Result<(String, Proxy), WireError> {
        let proxy = Proxy::start(self.address.clone()).await?;
        let url = self.credential["url"].as_str().and_then(|url| url.split_once('@'));
        let (login, location) = url.ok_or("the sample credential has no login")?;
        let path = location.find('/').map_or("", |start| &location[start..]);
        Ok((format!("{login}@{}{path}", proxy.address()?), proxy))
    }

    /// Starts a driver with its own directory. `url` replaces the credential's. The caller must drop
    /// the driver first, or it could recreate the directory.
    fn start(&self, case: &Case, url: Option<String>) -> Result<(TempDir, Driver), RunError> {
        let files = self.write_files(case, url).map_err(WireError::from)?;
        let paths = [
            ("MESH_CREDENTIAL", "credential.json"),
            (MANIFEST_ENV_VAR, "sample.toml"),
            ("MESH_STATE", "state"),
            ("MESH_PROVISIONS", "provisions"),
        ];
        let paths = paths.map(|(name, path)| (name.to_owned(), files.path().join(path).into()));
        let extra = case.env.iter().map(|(name, value)| (name.clone(), value.into()));
        let driver = Driver::spawn(self.command, extra.chain(paths).collect())
            .map_err(|error| RunError::Driver(format!("cannot start the driver: {error}")))?;
        Ok((files, driver))
    }

    fn write_files(&self, case: &Case, url: Option<String>) -> io::Result<TempDir> {
        let files = TempDir::new()?;
        // A `NamedTempFile` is readable only by its owner.
        let write = |name: &str, text: String| -> io::Result<()> {
            let file = tempfile::NamedTempFile::new_in(&files)?;
            fs::write(&file, text)?;
            Ok(file.into_temp_path().persist(files.path().join(name))?)
        };
        fs::create_dir(files.path().join("state"))?;
        fs::create_dir(files.path().join("provisions"))?;

        let mut credential = self.credential.clone();
        for (name, value) in &case.credential {
            credential[name] = substitute(value, &self.variables);
        }
        if let Some(url) = url {
            credential["url"] = url.into();
        }
        remove_nulls(&mut credential);
        write("credential.json", credential.to_string())?;
        let replace = |text: String, (old, new): (&String, &String)| text.replace(old, new);
        write("sample.toml", case.manifest.iter().fold(SAMPLE_MANIFEST.to_owned(), replace))?;
        for (provision, grant) in &case.grants {
            let grant = substitute(grant, &self.variables);
            write(&format!("provisions/{provision}.json"), grant.to_string())?;
        }
        Ok(files)
    }

    async fn explain(&self, driver: Driver, failure: String) -> String {
        driver.explain(failure).await.replace(self.login.password().expose(), REDACTED)
    }
}
