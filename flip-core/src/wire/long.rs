//! The messages that may be too long for a datagram. Each is alone in its body, which travels in a
//! TCP frame or in fragments.

use super::inquiry::{InquiryMessage, LONG_INQUIRY_KIND};
use super::message::{CatalogExchange, EXCHANGE_KIND, FullState, Message, STATE_KIND, decode_all};

#[derive(Debug)]
pub(crate) enum LongMessage {
    State(FullState),
    Exchange(CatalogExchange),
    Inquiry(InquiryMessage),
}

impl LongMessage {
    pub(crate) const fn kind(&self) -> u8 {
        match self {
            Self::State(_) => STATE_KIND,
            Self::Exchange(_) => EXCHANGE_KIND,
            Self::Inquiry(_) => LONG_INQUIRY_KIND,
        }
    }

    pub(crate) fn into_body(self) -> Vec<u8> {
        let mut body = Vec::new();
        match self {
            Self::State(state) => Message::State(state).encode(&mut body),
            Self::Exchange(exchange) => Message::Exchange(exchange).encode(&mut body),
            Self::Inquiry(inquiry) => {
                // The length field stays zero, because the frame has the length.
                body.extend([LONG_INQUIRY_KIND, 0, 0]);
                body.extend(inquiry.encode());
            }
        }
        body
    }

    /// Returns none for a body that is malformed, or has another message.
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        if let [LONG_INQUIRY_KIND, _, _, content @ ..] = body {
            return InquiryMessage::decode(content).map(Self::Inquiry);
        }

        match decode_all(body).ok()?.pop()? {
            Message::State(state) => Some(Self::State(state)),
            Message::Exchange(exchange) => Some(Self::Exchange(exchange)),
            _ => None,
        }
    }
}
