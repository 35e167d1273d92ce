//! Record filters.
