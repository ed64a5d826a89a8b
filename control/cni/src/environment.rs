//! The `CNI_*` environment variables that the runtime sets.

use std::env;
use std::fs::File;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use viaduct_cni::protocol::{AttachmentId, CniError, PodName, code};

use crate::parse::{CniVersion, is_valid_name, parse_address};

/// The operation in `CNI_COMMAND`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CniCommand {
    Add,
    Del,
    Check,
    Status,
    Gc,
    Version,
}

impl CniCommand {
    /// Parses `CNI_COMMAND`.
    pub(crate) fn from_env() -> Result<Self, CniError> {
        let command = env_var("CNI_COMMAND")?;
        Ok(match &*command {
            "ADD" => Self::Add,
            "DEL" => Self::Del,
            "CHECK" => Self::Check,
            "STATUS" => Self::Status,
            "GC" => Self::Gc,
            "VERSION" => Self::Version,
            "" => {
                let text = "CNI_COMMAND is not set: this is a CNI plugin, which a container runtime \
                     calls as configured in /etc/cni/net.d";
                return Err(CniError::new(code::INVALID_ENVIRONMENT, text));
            }
            _ => {
                let text = format!(
                    "CNI_COMMAND is {command:?}: expected ADD, DEL, CHECK, STATUS, GC or VERSION"
                );
                return Err(CniError::new(code::INVALID_ENVIRONMENT, text));
            }
        })
    }

    /// Fails if this command does not exist in the given version of the CNI specification.
    pub(crate) fn check_version(self, version: CniVersion) -> Result<(), CniError> {
        let since = match self {
            Self::Check => CniVersion::V0_4_0,
            Self::Gc | Self::Status => CniVersion::V1_1_0,
            Self::Add | Self::Del | Self::Version => return Ok(()),
        };
        if version >= since {
            return Ok(());
        }
        let text = format!(
            "{self:?} requires CNI version {} or later, but the configuration has version {}",
            since.name(),
            version.name()
        );
        Err(CniError::new(code::INCOMPATIBLE_VERSION, text))
    }
}

/// The container that a CNI call refers to, from the environment variables.
#[derive(Debug)]
pub(crate) struct CniEnvironment {
    pub(crate) id: AttachmentId,
    /// The path of the container's network namespace. Empty if the namespace is gone.
    pub(crate) netns_path: String,
    pub(crate) pod: Option<PodName>,
    /// The container's name. Podman passes the name in `K8S_POD_NAME`, and passes no Kubernetes
    /// namespace.
    pub(crate) name: Option<String>,
    /// The MAC requested in `CNI_ARGS`. Older container runtimes request a MAC this way.
    pub(crate) mac: Option<String>,
    /// The IP addresses requested in `CNI_ARGS`. Podman requests an address through that variable
    /// when a container has a single static address.
    pub(crate) addresses: Vec<IpAddr>,
    /// The value of `MEMIF_PORTS` in `CNI_ARGS`.
    pub(crate) memif_ports: Option<String>,
}

impl CniEnvironment {
    /// Reads the environment, and validates the variables that `verb` requires.
    pub(crate) fn read(verb: CniCommand) -> Result<Self, CniError> {
        Self::parse(verb, env_var)
    }

    /// Validates the variables that `verb` requires. `env_var` returns a variable's value, which is
    /// empty if the variable is not set.
    pub(crate) fn parse(
        verb: CniCommand,
        env_var: impl Fn(&str) -> Result<String, CniError>,
    ) -> Result<Self, CniError> {
        let id = AttachmentId {
            container: env_var("CNI_CONTAINERID")?,
            interface: env_var("CNI_IFNAME")?,
        };
        let path = env_var("CNI_NETNS")?;
        if matches!(verb, CniCommand::Add | CniCommand::Del | CniCommand::Check) {
            let mut missing = Vec::new();
            let mut need = |name, value: &str| {
                if value.is_empty() {
                    missing.push(name);
                }
            };
            need("CNI_CONTAINERID", &id.container);
            need("CNI_IFNAME", &id.interface);
            if verb != CniCommand::Del {
                need("CNI_NETNS", &path);
            }
            if !missing.is_empty() {
                let verb = env_var("CNI_COMMAND")?;
                let text = format!(
                    "{verb} requires these environment variables: {}",
                    missing.join(", ")
                );
                return Err(CniError::new(code::INVALID_ENVIRONMENT, text));
            }
            check_container(&id.container)?;
            check_interface(&id.interface)?;
        }
        let mut environment = Self {
            id,
            netns_path: path,
            pod: None,
            name: None,
            mac: None,
            addresses: Vec::new(),
            memif_ports: None,
        };
        environment.parse_cni_args(&env_var("CNI_ARGS")?)?;
        Ok(environment)
    }

    /// Parses `CNI_ARGS`, which has the form `KEY=VALUE;...`. Unknown keys are ignored.
    fn parse_cni_args(&mut self, arguments: &str) -> Result<(), CniError> {
        let (mut namespace, mut name, mut uid) = (None, None, None);
        let non_empty = |value: &str| (!value.is_empty()).then(|| value.to_owned());
        for pair in arguments.split(';').filter(|pair| !pair.is_empty()) {
            let Some((key, value)) = pair.split_once('=') else {
                let text = format!("CNI_ARGS has {pair:?}, which is not KEY=VALUE");
                return Err(CniError::new(code::INVALID_ENVIRONMENT, text));
            };
            match key {
                "K8S_POD_NAMESPACE" => namespace = non_empty(value),
                "K8S_POD_NAME" => name = non_empty(value),
                "K8S_POD_UID" => uid = non_empty(value),
                "MAC" => self.mac = Some(value.to_owned()),
                "MEMIF_PORTS" => self.memif_ports = non_empty(value),
                "IP" => {
                    let address = parse_address(value).map_err(|wrong| {
                        let text = format!("CNI_ARGS: IP: {}", wrong.error);
                        CniError::new(code::INVALID_ENVIRONMENT, text)
                    });
                    self.addresses.push(address?);
                }
                _ => {}
            }
        }
        match (namespace, name) {
            (Some(namespace), Some(name)) => {
                self.pod = Some(PodName {
                    namespace,
                    name,
                    uid,
                });
            }
            (_, name) => self.name = name,
        }
        Ok(())
    }

    /// Opens the container's network namespace.
    pub(crate) fn open_netns(&self) -> Result<OwnedFd, CniError> {
        let file = File::open(&self.netns_path).map_err(|error| {
            let code = match error.kind() {
                std::io::ErrorKind::NotFound => code::UNKNOWN_CONTAINER,
                _ => code::IO,
            };
            let path = &self.netns_path;
            CniError::new(
                code,
                format!("cannot open the network namespace {path}: {error}"),
            )
        })?;
        Ok(file.into())
    }
}

fn env_var(name: &str) -> Result<String, CniError> {
    match env::var(name) {
        Ok(value) => Ok(value),
        Err(env::VarError::NotPresent) => Ok(String::new()),
        Err(env::VarError::NotUnicode(_)) => {
            let text = format!("{name} is not valid UTF-8");
            Err(CniError::new(code::INVALID_ENVIRONMENT, text))
        }
    }
}

fn check_container(id: &str) -> Result<(), CniError> {
    if is_valid_name(id) {
        return Ok(());
    }
    let text = format!(
        "CNI_CONTAINERID is {id:?}: it must start with a letter or digit and contain only \
         letters, digits, \"_\", \".\" and \"-\""
    );
    Err(CniError::new(code::INVALID_ENVIRONMENT, text))
}

/// Validates an interface name by the kernel's rules (`dev_valid_name`).
fn check_interface(name: &str) -> Result<(), CniError> {
    let bad = |c: char| c == '/' || c == ':' || c.is_whitespace() || c.is_control();
    if name.len() <= 15 && !matches!(name, "." | "..") && !name.contains(bad) {
        return Ok(());
    }
    let text = format!("CNI_IFNAME is {name:?}, which is not a valid interface name");
    Err(CniError::new(code::INVALID_ENVIRONMENT, text))
}
