//! Waits for changes of optional watch channels.

use tokio::sync::watch;

/// Waits until the watched value changes. Never returns if there is no receiver or the channel is
/// closed.
pub(crate) async fn wait_for_change<T>(receiver: Option<&mut watch::Receiver<T>>) {
    let changed = match receiver {
        Some(receiver) => receiver.changed().await.is_ok(),
        None => false,
    };
    if !changed {
        std::future::pending::<()>().await;
    }
}
