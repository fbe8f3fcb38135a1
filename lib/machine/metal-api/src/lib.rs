//! The resources of the API group `metal.corten.dev`.
