//! The settings that a network card keeps for its SR-IOV virtual functions.

use std::collections::BTreeMap;

use futures_util::TryStreamExt;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::{
    LinkAttribute, LinkExtentMask, LinkVfInfo, VfInfo, VfInfoMac, VfInfoSpoofCheck, VfInfoTrust, VfInfoVlan,
};
use rtnetlink::LinkUnspec;
use serde::{Deserialize, Serialize};

use crate::{Error, Handle, failed, finish};

/// One setting of a virtual function. It is made through the card, wherever the function's own interface is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FunctionSetting {
    /// All zeros leave the choice to the function's driver.
    Mac([u8; 6]),
    /// The tag that the card adds and removes; 0 is none.
    Vlan(u16),
    Trust(bool),
    SpoofCheck(bool),
}

impl FunctionSetting {
    fn decode(info: &VfInfo) -> Option<(u32, Self)> {
        Some(match info {
            VfInfo::Mac(info) => (info.vf_id, Self::Mac(*info.mac.first_chunk()?)),
            VfInfo::Vlan(info) => (info.vf_id, Self::Vlan(info.vlan_id.try_into().ok()?)),
            VfInfo::Trust(info) => (info.vf_id, Self::Trust(info.enabled)),
            VfInfo::SpoofCheck(info) => (info.vf_id, Self::SpoofCheck(info.enabled)),
            _ => return None,
        })
    }

    fn encode(self, number: u32) -> VfInfo {
        match self {
            Self::Mac(mac) => VfInfo::Mac(VfInfoMac::new(number, &mac)),
            Self::Vlan(id) => VfInfo::Vlan(VfInfoVlan::new(number, id.into(), 0)),
            Self::Trust(on) => VfInfo::Trust(VfInfoTrust::new(number, on)),
            Self::SpoofCheck(on) => VfInfo::SpoofCheck(VfInfoSpoofCheck::new(number, on)),
        }
    }
}

impl Handle {
    /// Reads the settings of a card's virtual functions, by their numbers.
    ///
    /// # Errors
    /// ENODEV if there is no such card. One without virtual functions gives an empty map.
    pub async fn function_settings(&self, card: u32) -> Result<BTreeMap<u32, Vec<FunctionSetting>>, Error> {
        // With statistics, the list for a large card would not fit into one attribute.
        let mask = vec![LinkExtentMask::Vf, LinkExtentMask::SkipStats];
        let request = self.socket.link().get().match_index(card).set_filter_mask(AddressFamily::Unspec, mask);
        let link = request.execute().try_next().await.map_err(|e| failed(format!("functions of link {card}"), e))?;
        let mut settings = BTreeMap::<u32, Vec<FunctionSetting>>::new();
        for attribute in link.iter().flat_map(|link| &link.attributes) {
            let LinkAttribute::VfInfoList(list) = attribute else { continue };
            for (number, setting) in list.iter().flat_map(|function| &function.0).filter_map(FunctionSetting::decode) {
                settings.entry(number).or_default().push(setting);
            }
        }
        Ok(settings)
    }

    /// Changes one setting of a card's virtual function.
    ///
    /// # Errors
    /// EOPNOTSUPP if the driver lacks the setting. Drivers refuse an unknown function or a bad value, mostly with
    /// EINVAL.
    pub async fn set_function(&self, card: u32, number: u16, setting: FunctionSetting) -> Result<(), Error> {
        let list = LinkAttribute::VfInfoList(vec![LinkVfInfo(vec![setting.encode(number.into())])]);
        let request = self.socket.link().set(LinkUnspec::new_with_index(card).append_extra_attribute(list).build());
        finish(|| format!("set function {number} of link {card}"), request.execute().await, &[])
    }
}
