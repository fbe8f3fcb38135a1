//! The requests that the fleet controller sends to servers directly, rather than through the Kubernetes API.
//!
//! They are behind two traits, so that tests can run the real controller against simulated servers.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use bmc::{Action, Bmc, Error, Identity, Power, Settings};
use client::Client;

const BMC_TIMEOUT: Duration = Duration::from_secs(30);
const API_SERVER_PORT: u16 = 6443;

pub trait Servers: Send + Sync + 'static {
    type Bmc: PowerControl;

    /// Creates a client for a baseboard management controller (BMC). This only validates the settings.
    fn bmc(&self, settings: &Settings) -> Result<Self::Bmc, Error>;

    /// Returns true if the API server on the control-plane machine with this address is ready.
    fn is_api_server_ready(&self, address: IpAddr) -> impl Future<Output = bool> + Send;
}

/// The operations of one BMC. See [`Bmc`] for their meaning.
pub trait PowerControl: Send + Sync {
    fn identity(&self) -> impl Future<Output = Result<Identity, Error>> + Send;

    fn power(&self) -> impl Future<Output = Result<Power, Error>> + Send;

    fn set_power(&self, action: Action) -> impl Future<Output = Result<(), Error>> + Send;

    fn boot_from_network(&self) -> impl Future<Output = Result<(), Error>> + Send;
}

pub struct RealServers {
    /// The file with the credentials for other machines' API servers.
    pub kubeconfig: PathBuf,
}

impl Servers for RealServers {
    type Bmc = Bmc;

    fn bmc(&self, settings: &Settings) -> Result<Bmc, Error> {
        Bmc::new(settings, BMC_TIMEOUT)
    }

    async fn is_api_server_ready(&self, address: IpAddr) -> bool {
        let url = format!("https://{}", SocketAddr::new(address, API_SERVER_PORT));
        let Ok(client) = Client::for_server(&self.kubeconfig, &url) else { return false };
        client.get_text("/readyz").await.is_ok()
    }
}

impl PowerControl for Bmc {
    async fn identity(&self) -> Result<Identity, Error> {
        Bmc::identity(self).await
    }

    async fn power(&self) -> Result<Power, Error> {
        Bmc::power(self).await
    }

    async fn set_power(&self, action: Action) -> Result<(), Error> {
        Bmc::set_power(self, action).await
    }

    async fn boot_from_network(&self) -> Result<(), Error> {
        Bmc::boot_from_network(self).await
    }
}
