//! The parts from which all of Corten's controllers are built, modelled on kube-runtime and controller-runtime.
//!
//! | part | purpose |
//! |---|---|
//! | [`Informer`] | caches the objects of one resource, with indexes; [`Informer::builder`] starts a typed one |
//! | [`Controller`] | calls a reconcile function for whatever has changed, with requeue and backoff |
//! | [`WorkQueue`] | the controller's queue, which shares the workers fairly between namespaces |
//! | [`Api`] | reads, creates, patches and deletes typed objects |
//! | [`LeaderElector`] | runs controllers in only one replica at a time |
//! | [`CrdInstaller`] | creates, upgrades and re-creates CustomResourceDefinitions |
//! | [`metrics`] | the standard metrics of all of the above |
//!
//! This crate owns the loops that all controllers share. It must never depend on the specific resources that
//! controllers manage. Start reading at the example below, then at [`Controller`]. The crate `controller-testing` runs
//! controllers under faults.
//!
//! The `kube` crate is not used, because its queue is not fair to tenants and its caches hold whole objects.
//!
//! # Example
//!
//! This controller defines the kind Greeting, and keeps the status of each Greeting in line with its spec.
//!
//! ```
//! use api_types::{CustomResource, ObjectMeta, PrinterColumn, Resource, impl_object};
//! use client::Client;
//! use controller::{Action, Api, Controller, CrdInstaller, Error, Informer, LeaderElector, ObjectRef};
//! use daemon::Shutdown;
//! use schemars::JsonSchema;
//! use serde::Deserialize;
//! use serde_json::json;
//!
//! /// A request to greet someone.
//! #[derive(Deserialize, JsonSchema)]
//! struct Greeting {
//!     metadata: ObjectMeta,
//!     spec: GreetingSpec,
//!     #[serde(default)]
//!     status: GreetingStatus,
//! }
//!
//! #[derive(Deserialize, JsonSchema)]
//! struct GreetingSpec {
//!     /// The name of the person to greet.
//!     person: String,
//! }
//!
//! #[derive(Default, Deserialize, JsonSchema)]
//! #[serde(default)]
//! struct GreetingStatus {
//!     /// The text of the greeting.
//!     message: String,
//! }
//!
//! // The last argument says that the resource is namespaced.
//! impl_object!(Greeting, Resource::new("example.com", "v1", "greetings", "Greeting", true));
//!
//! impl CustomResource for Greeting {
//!     const PRINTER_COLUMNS: &[PrinterColumn] = &[PrinterColumn::string("Message", ".status.message")];
//! }
//!
//! async fn reconcile(api: &Api<Greeting>, greetings: &Informer<Greeting>, key: ObjectRef) -> Result<Action, Error> {
//!     let Some(greeting) = greetings.get(&key.namespace, &key.name) else {
//!         // The object has been deleted, and there is nothing to clean up.
//!         return Ok(Action::AwaitChange);
//!     };
//!     let message = format!("Hello, {}!", greeting.spec.person);
//!     if greeting.status.message != message {
//!         // If the cache was behind, this fails with a conflict, and the key is retried.
//!         api.patch_status(&greeting, json!({"message": message})).await?;
//!     }
//!     Ok(Action::AwaitChange)
//! }
//!
//! /// Runs for as long as this replica is the leader.
//! async fn lead(client: Client) {
//!     let installer = CrdInstaller::new(&client, "greeter", "example.com");
//!     let definitions = [Greeting::definition()];
//!     let api = Api::new(&client);
//!     let greetings = Informer::<Greeting>::builder(&client).start();
//!     let controller = Controller::for_objects("greeting", &greetings).workers(4);
//!     tokio::join!(installer.run(&definitions), controller.run(|key| reconcile(&api, &greetings, key)));
//! }
//!
//! /// The main function of the service.
//! async fn run(client: Client, shutdown: Shutdown) {
//!     LeaderElector::new(&client, "kube-system", "greeter").run(&shutdown, || lead(client.clone())).await;
//! }
//!
//! // A test: two replicas on a simulated cluster, with lagging caches, failing writes and changes of the leader.
//! // It runs once for each of the random seeds 0 to 2.
//! controller_testing::simulate(0..3, async |cluster| {
//!     use api_types::Object as _;
//!     cluster.start_replicas(2, lead);
//!     cluster.wait_until("Greetings are served", || cluster.serves(Greeting::RESOURCE)).await;
//!     let metadata = json!({"namespace": "default", "name": "first"});
//!     cluster.create(Greeting::RESOURCE, json!({"metadata": metadata, "spec": {"person": "world"}}));
//!     let message = || cluster.get::<Greeting>("default", "first").unwrap().status.message;
//!     cluster.wait_until("the status is written", || message() == "Hello, world!").await;
//! });
//! ```

mod api;
pub mod crd;
mod error;
mod informer;
mod key;
pub mod leader;
pub mod metrics;
mod runner;
pub mod workqueue;

pub use api::Api;
pub use crd::CrdInstaller;
pub use error::{Error, ignore_not_found};
pub use informer::{CachedObject, Change, Changes, IndexFunc, Informer, InformerBuilder, InformerParams};
pub use key::{All, Key, ObjectRef};
pub use leader::LeaderElector;
pub use runner::{Action, Controller};
pub use workqueue::WorkQueue;
