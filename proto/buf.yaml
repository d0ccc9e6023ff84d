version: v1
breaking:
  use: [FILE, FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED]
  # Only atmd is generated from this file, so it may drop what no supported peer sends.
  ignore_only:
    ENUM_NO_DELETE: [atm/peer/v1/peer.proto]
    FIELD_NO_DELETE: [atm/peer/v1/peer.proto]
    MESSAGE_NO_DELETE: [atm/peer/v1/peer.proto]
