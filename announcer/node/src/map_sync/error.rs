/// Why the BPF maps could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("map {map}: {source}")]
    Map { map: &'static str, source: Box<dyn std::error::Error + Send + Sync> },
    #[error("cannot add more {of}: the BPF map is full")]
    Full { of: &'static str },
}

impl Error {
    /// Wraps an error from accessing the named BPF map.
    pub fn of_map(map: &'static str, error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Map { map, source: error.into() }
    }
}
