//! `cortenctl images` lists, pulls, imports and removes the container images of machines.

mod archive;
mod import;

use machine_api::v1::{Image, ImageListRequest, ImageRequest};

use crate::connect::Client;
use crate::machines::Machines;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Images {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    output: output::Output,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List all images (the default)
    List,
    /// Pull an image, using the registry mirrors and credentials in the machine configuration
    Pull {
        /// Name of the image, as in a pod's specification
        image: String,
    },
    /// Import images from archives (OCI layout or `docker save`), and keep them on all machines
    #[command(after_help = crate::help::examples(&["images import app.tar"]))]
    Import(import::Import),
    /// Remove an image with all of its names
    Remove {
        /// Name or ID of the image
        image: String,
    },
}

pub(super) const HEADING: &[&str] = &["IMAGE", "ID", "SIZE BYTES", "PINNED"];

pub(crate) async fn run(args: Images, global: &Global) -> anyhow::Result<()> {
    let request = |image: &str| ImageRequest { reference: image.to_owned() };
    match args.action {
        None | Some(Action::List) => listing::print(global, args.output, HEADING, rows).await,
        Some(Action::Pull { image }) => {
            let work =
                async |_: &str, mut client: Client| Ok(rows_of(client.image_pull(request(&image)).await?.into_inner()));
            listing::show(args.output, HEADING, targets(global).await?.run_concurrently(work).await)
        }
        Some(Action::Remove { image }) => {
            let work = async |_: &str, mut client: Client| {
                Ok(rows_of(client.image_remove(request(&image)).await?.into_inner()))
            };
            let machines = targets(global).await?.confirm(global, &format!("remove the image {image} from")).await?;
            listing::show(args.output, HEADING, machines.run_concurrently(work).await.ignore_not_found())
        }
        Some(Action::Import(import)) => listing::show(args.output, &["IMAGE"], import.run(global).await?),
    }
}

/// Selects the machines for a change. Fails if discovery may have missed a machine, because the change would silently
/// skip that machine.
async fn targets(global: &Global) -> anyhow::Result<Machines> {
    let machines = Machines::find(global).await?;
    machines.require_complete()?;
    Ok(machines)
}

pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    Ok(client.image_list(ImageListRequest {}).await?.into_inner().images.into_iter().flat_map(rows_of).collect())
}

/// Makes one row for each name of an image.
fn rows_of(image: Image) -> Rows {
    let names = if image.names.is_empty() { vec![String::new()] } else { image.names };
    let pinned = if image.pinned { "yes" } else { "no" };
    names.into_iter().map(|name| vec![name, image.id.clone(), image.size_bytes.to_string(), pinned.into()]).collect()
}
