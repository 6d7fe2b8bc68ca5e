//! Services that fail over between nodes, the CSI driver, and incidents on whole machines.

mod csi_driver;
mod incidents;
mod service_addresses;
mod service_database;
mod service_maintenance;
mod service_operations;
mod service_supervision;
mod service_units;
mod services;
