//! A test harness for controllers.
