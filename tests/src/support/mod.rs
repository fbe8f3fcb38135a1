//! What checks, scenarios and benchmarks share: local control planes, simulated nodes and hardware, outside servers
//! and tools.

pub mod bmc;
pub mod busybox;
pub mod device_lab;
pub mod dhcp_server;
pub mod digest;
pub mod docker_save;
pub mod documents;
pub mod hollow;
pub mod inspector;
pub mod made_machine;
pub mod name_server;
pub mod nginx;
pub mod openssl;
pub mod packages;
pub mod plugin;
pub mod postgres;
pub mod proxy_lab;
pub mod seaweedfs;
pub mod shapes;
pub mod stack;
pub mod volumes;
pub mod wire;
