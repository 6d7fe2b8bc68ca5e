//! The errors in mount options.

/// Why mount options are refused.
#[derive(Debug, thiserror::Error)]
pub enum OptionError {
    /// No such option.
    #[error("unknown option '{0}' (see lunfs help mount)")]
    UnknownOption(String),
    /// An option has an invalid value.
    #[error("option '{option}': {expected}")]
    BadValue {
        /// The option as it was given.
        option: String,
        /// A description of the valid values.
        expected: String,
    },
    /// An option that this version cannot honour.
    #[error("option '{option}' is not supported in this version: {reason}; remove it")]
    NotYet {
        /// The option as it was given.
        option: String,
        /// Why it is not supported.
        reason: &'static str,
    },
    /// `errors=panic` is refused: no error on one volume justifies stopping the machine and its other programs.
    #[error(
        "option 'errors=panic' is not supported; use errors=withdraw (the default): after an error the node \
         withdraws from the volume and every access fails with EIO"
    )]
    Panic,
    /// An option is supported only in single-node mode.
    #[error(
        "option '{option}' is not supported on a shared mount; unmount the volume on all other nodes and add \
         '-o single'"
    )]
    NeedsSingle {
        /// The option.
        option: &'static str,
    },
}

impl From<OptionError> for node::error::MountError {
    fn from(error: OptionError) -> Self {
        Self::Usage(error.to_string())
    }
}
