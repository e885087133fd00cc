//! The settings of Windows instances, which have no guest daemon and read them from user data.

/// Azure limits user data to 64 KiB of base64.
pub const USER_DATA_MAX: usize = 48 << 10;
/// Starts the last line of user data, which holds the settings.
pub const SETTINGS_LINE: &str = "# oast-settings: ";
